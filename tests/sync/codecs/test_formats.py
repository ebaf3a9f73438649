"""A gradient format's name is parsed into its parts, and the formats are ordered by their bits."""

import pytest

from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.formats import FormatSpec, parse_format


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("int4", FormatSpec("int4", "int4")),
        ("subbit (2)", FormatSpec("subbit", "subbit (2)")),
        ("subbit-idle", FormatSpec("subbit", "subbit", is_idle=True)),
        ("subbit(2)-dense", FormatSpec("subbit", "subbit(2)", is_dense=True)),
        ("int1-dense-idle", FormatSpec("int1-dense", "int1-dense", is_idle=True)),
        ("int4(0.5); bias: plain", FormatSpec("int4(0.5); bias: plain", "int4(0.5); bias: plain")),
    ],
)
def test_a_name_is_parsed_into_its_parts(name, expected):
    spec = parse_format(name)
    assert spec == expected
    assert spec.call + spec.suffix == name


def test_the_lists_of_formats_begin_with_the_most_exact():
    assert list(formats.QUANTIZED) == ["int8", "int4", "int2", "split", "int1", "subbit"]
    assert formats.GRADIENT_ONLY == ("int2", "split", "int1", "subbit")
    assert formats.ADAPTER_CHOICES == ("int2", "int1", "subbit-idle", "subbit")
