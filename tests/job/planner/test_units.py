"""Figures as they are typed."""

from __future__ import annotations

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner import units
from hf_decentral.job.planner.units import parse_bit_rate


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("124M", 124e6),
        ("1.5B", 1.5e9),
        ("1.5b", 1.5e9),
        ("124_439_808", 124439808),
        ("124,439,808", 124439808),
        ("2T", 2e12),
        ("350k", 350e3),
        ("1e9", 1e9),
        (" 7 B ", 7e9),
    ],
)
def test_counts(text, value):
    assert units.parse_parameter_count("--params", text) == value


@pytest.mark.parametrize("text", ["", "M", "0", "-3M", "12", "999", "11T", "1.2.3M", "124 MB", "nan", "inf"])
def test_no_counts(text):
    with pytest.raises(SettingsError, match="--params"):
        units.parse_parameter_count("--params", text)


@pytest.mark.parametrize(
    ("text", "bits"),
    [
        ("25gbit", 25e9),
        ("25 Gbit/s", 25e9),
        ("25Gbps", 25e9),
        ("100mbit", 1e8),
        ("1.6tbit", 1.6e12),
        ("56kbit", 56e3),
        ("PCIe", 160e9),
        ("nvlink", 2e12),
    ],
)
def test_links(text, bits):
    assert parse_bit_rate(units.normalize_bit_rate_flag("--link", text)) == pytest.approx(bits)


def test_links_that_nothing_slows_down():
    assert units.normalize_bit_rate_flag("--intra-link", "none") == "none"


@pytest.mark.parametrize("text", ["25GB/s", "25gb", "25Gb", "25 GBps", "25gb/s", "25gbyte", "25GiB/s"])
def test_rates_in_bytes_are_refused(text):
    with pytest.raises(SettingsError, match="200gbit") as error:
        units.normalize_bit_rate_flag("--link", text)
    assert "Did you mean 25gbit, or 200gbit?" in str(error.value)


@pytest.mark.parametrize("text", ["25", "fast", "", "gbit", "-1gbit", "25gbit/h", "25 apples"])
def test_no_links(text):
    with pytest.raises(SettingsError, match="25gbit"):
        units.normalize_bit_rate_flag("--link", text)


@pytest.mark.parametrize(("text", "meant"), [("5000gbit", "5gbit"), ("0.5kbit", "gbit"), ("4tbit", "4gbit")])
def test_implausible_rates_are_refused(text, meant):
    with pytest.raises(SettingsError, match=rf"mean {meant}\?"):
        units.normalize_bit_rate_flag("--link", text)


@pytest.mark.parametrize(
    ("bits", "text"), [(25e9, "25gbit"), (2e12, "2000gbit"), (5e7, "50mbit"), (None, "none")]
)
def test_shown(bits, text):
    assert units.format_rate(bits) == text


@pytest.mark.parametrize(
    ("typed", "bits"),
    [("200mbit", 2e8), ("1gbit", 1e9), ("1.5gbit", 1.5e9), ("512kbit", 5.12e5), ("none", None)],
)
def test_a_rate_is_a_number_and_a_unit(typed, bits):
    assert parse_bit_rate(typed) == bits


@pytest.mark.parametrize(
    "typed",
    ["", "fast", "200", "200mb", "200 mbit", "-1mbit", "0mbit", "1e3mbit", "200mbit; ls", "None", "2Gbit"],
)
def test_a_malformed_rate_gets_an_example(typed):
    with pytest.raises(SettingsError, match="200mbit"):
        parse_bit_rate(typed)
