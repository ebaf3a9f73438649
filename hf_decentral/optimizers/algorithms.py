"""Published algorithms by name, each a combination of optimizer, order, averaging method and topology."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from hf_decentral.errors import SettingsError, out_of_range_error, unsupported_period_error
from hf_decentral.sync.gossip.averaging import OPTIONAL_CODECS
from hf_decentral.utils.names import NameRegistry, split_outside_parentheses


@dataclass(frozen=True)
class Algorithm:
    """A published algorithm, expressed as arguments of :func:`hf_decentral.decentralize`."""

    summary: str  # a one-line description
    source: str  # the paper
    optimizer: str = "sgd"  # name of the local optimizer
    # That optimizer's settings, where they differ from its defaults.
    settings: Mapping[str, float] = field(default_factory=dict)
    order: str = "atc"  # of the average and the local step
    averaging: str = "plain"  # what is sent and how it is combined
    # A template: `{topology}` is replaced by the user's topology, and `{period}` by `period`. Without
    # `{topology}`, the algorithm fixes its own.
    topology: str = "{topology}"
    period: int = 1  # steps from one round to the next
    # Local steps for which an exchange is in flight, if not the order's default; `"period"` means until the
    # next exchange begins.
    delay: int | str | None = None
    lr: float = 0.1  # the default learning rate in comparisons
    alone: str = ""  # why it has no global step, and so runs in no Trainer; empty where it has one
    name: str = ""  # its name in the table, set by `build`; empty for a custom one
    deadline: bool = False  # in the simulator, slow workers use only the samples they finish in time

    def __str__(self) -> str:
        """Return the name, or the summary if there is no name."""
        return self.name or self.summary

    @property
    def takes_any_topology(self) -> bool:
        """Whether the user chooses the topology; False if the algorithm fixes its own."""
        return "{topology}" in self.topology

    def with_averaging_period(self, period: int | None) -> Algorithm:
        """Return a copy of the algorithm that averages every ``period`` steps; None keeps the current
        period.
        """
        if period is None:
            return self
        if period < 1:
            raise out_of_range_error("period", period, "1 or more", "1 is a round in every step")
        if self.alone and period != self.period and "{period}" not in self.topology:
            raise _unchangeable_setting_error(str(self), "period", self.period, period)
        if "{period}" not in self.topology:
            if _get_bare_method_name(self.averaging) == "blend":
                expected = f"none: {self} averages one fragment in every step"
                raise out_of_range_error("period", period, expected, f"write averaging='blend({period})'")
            own = not self.takes_any_topology
            raise unsupported_period_error(str(self), self.topology if own else "...", period, own)
        return replace(self, period=period)

    def with_settings(self, order: str | None = None, averaging: str | None = None) -> Algorithm:
        """Return a copy of the algorithm with another ``order`` (of averaging and optimizer step) or
        ``averaging`` method; None keeps the current one.

        An algorithm that is defined by its averaging method, such as CHOCO-SGD, accepts only that method with
        other arguments: ``choco(int8)``. DiLoCo also accepts a bare codec: ``int4`` means ``diloco(int4)``.
        """
        order = self.order if order is None else order
        averaging = (
            self.averaging if averaging is None else _expand_codec_shorthand(self.averaging, averaging)
        )
        for part, own, given in (("order", self.order, order), ("averaging", self.averaging, averaging)):
            if self.alone and given != own and (part == "order" or own == "plain"):
                raise _unchangeable_setting_error(str(self), part, own, given)
        if self.averaging != "plain" and _get_bare_method_name(averaging) != _get_bare_method_name(
            self.averaging
        ):
            codecs = OPTIONAL_CODECS.get(_get_bare_method_name(self.averaging))
            other = "an algorithm that sends plain parameters, such as 'dpsgd'"
            raise SettingsError(
                f"averaging={averaging!r} was given with algorithm={str(self)!r}",
                f"expected {self.averaging!r}, which may have other arguments: with another method it is no "
                f"longer {self}",
                f"leave averaging out, or name {'one of ' + ', '.join(codecs) if codecs else other}",
            )
        return replace(self, order=order, averaging=_fill_default_arguments(self.averaging, averaging))

    def format_topology(self, topology: str) -> str:
        """Insert the user's topology into the algorithm's template, and return the expression to pass to
        ``decentralize``, such as ``"every(8, ring)"`` for ``"ring"``.
        """
        return self.topology.format(topology=topology, period=self.period)

    def to_decentralize_kwargs(self, topology: str) -> dict[str, Any]:
        """Return the keyword arguments of ``decentralize()`` that run this algorithm."""
        return {
            "topology": self.format_topology(topology),
            "order": self.order,
            "averaging": self.averaging,
            "delay": self.period if self.delay == "period" else self.delay,
        }


def _get_bare_method_name(method: str) -> str:
    """Return the bare name of an averaging method, without its arguments and per-parameter overrides."""
    return method.partition(";")[0].partition("(")[0].strip()


def _expand_codec_shorthand(default_method: str, requested_method: str) -> str:
    """Expand a bare codec name into the algorithm's averaging method: ``requested_method="int4"`` with
    ``default_method="diloco"`` gives ``"diloco(int4)"``. Return ``requested_method`` unchanged if it is not a
    codec of that method.
    """
    codecs = OPTIONAL_CODECS.get(_get_bare_method_name(default_method), ())
    codec, semicolon, rules = requested_method.partition(";")
    if codec.strip() not in codecs:
        return requested_method
    numbers = [
        part
        for part in split_outside_parentheses(default_method.partition("(")[2].partition(")")[0])
        if part not in codecs
    ]
    return (
        f"{_get_bare_method_name(default_method)}({', '.join([codec.strip(), *numbers])}){semicolon}{rules}"
    )


def _fill_default_arguments(default_method: str, requested_method: str) -> str:
    """Complete the averaging expression ``requested_method`` with the trailing arguments that it omits, taken
    from the algorithm's ``default_method`` expression. Two algorithms may use the same averaging method with
    different default arguments.
    """
    method, semicolon, rules = requested_method.partition(";")
    defaults, arguments = (
        split_outside_parentheses(text.partition("(")[2].rpartition(")")[0])
        for text in (default_method, method)
    )
    if len(arguments) >= len(defaults) or method.count("(") != method.count(")"):
        return requested_method
    completed = ", ".join([*arguments, *defaults[len(arguments) :]])
    return f"{_get_bare_method_name(default_method)}({completed}){semicolon}{rules}"


def _unchangeable_setting_error(
    algorithm: str, setting: str, fixed_value: object, given_value: object
) -> SettingsError:
    """Return the error for changing the order, averaging or period of an asynchronous algorithm."""
    return SettingsError(
        f"{setting}={given_value!r} was given with algorithm={algorithm!r}",
        f"expected {fixed_value!r}: its workers meet in pairs or send messages by a fixed rule",
        f"leave {setting} out, or name an algorithm with a step that all workers take, such as 'dpsgd'",
    )


_ASYNCHRONOUS = "its workers step and communicate asynchronously, each at its own pace"

TABLE = NameRegistry(
    "algorithm",
    {
        "accumadam": Algorithm(
            "Adam whose moments are accumulated over windows of steps; parameters are averaged",
            "From Promise to Practice, ICLR 2025, arXiv 2410.11998",
            optimizer="accumadam",
            order="awc",
            lr=0.003,
        ),
        "accumadamw": Algorithm(
            "AccumAdam with decoupled weight decay",
            "From Promise to Practice, ICLR 2025, arXiv 2410.11998",
            optimizer="accumadamw",
            settings={"weight_decay": 0.1},  # the authors' default
            order="awc",
            lr=0.003,
        ),
        "ad_psgd": Algorithm(
            "SGD in asynchronous pairs: no worker waits for another's step",
            "Lian et al. 2018, arXiv 1710.06952",
            alone=_ASYNCHRONOUS,
        ),
        "anytime_sgd": Algorithm(
            "gradients at a running mean of the iterates", "arXiv 2506.00961", averaging="anytime", lr=0.003
        ),
        "dadam3": Algorithm(
            "optimistic steps with adaptive moments for min-max games",
            "arXiv 2106.06075",
            averaging="dadam3",
            lr=0.003,
        ),
        "dasgd": Algorithm(
            "local SGD whose mean is blended in a few steps late",
            "arXiv 2006.00441",
            averaging="blend(1, 0.25)",
            topology="every({period}, complete)",
            period=4,
            delay=1,
        ),
        "dposg": Algorithm(
            "optimistic gradient steps for min-max games", "arXiv 1910.12999", averaging="optimistic"
        ),
        "dreamddp": Algorithm(
            "one fragment is averaged per step (reduced: fixed schedule, no overlap)",
            "arXiv 2502.11058",
            averaging="blend(4, 0)",
            topology="complete",
        ),
        "lasgd": Algorithm(
            "an All-Reduce is always in flight during local steps (reduced: equal step counts)",
            "arXiv 2203.13085",
            order="awc",
            topology="every({period}, complete)",
            period=4,
            delay="period",
        ),
        "od_sgd": Algorithm(
            "the mean of all arrives one step late (reduced: one learning rate, no warm-up)",
            "arXiv 2005.06728",
            order="awc",
            topology="complete",
        ),
        "overlap_local_sgd": Algorithm(
            "a pull towards an anchor that is averaged during the local steps",
            "arXiv 2002.09539",
            averaging="pullback",
            topology="every({period}, complete)",
            period=2,
            delay="period",
        ),
        "palsgd": Algorithm(
            "DiLoCo with a pull towards the anchor (reduced: the expected pull in every step)",
            "arXiv 2504.18454",
            optimizer="adamw",
            averaging="palsgd",
            topology="every({period}, complete)",
            period=16,
            lr=0.003,
        ),
        "quantimed": Algorithm(
            "gossip with random rounding (reduced: deadlines only in the simulator)",
            "arXiv 1907.10595",
            order="awc",
            averaging="quantimed",
            deadline=True,
        ),
        "sesgd": Algorithm(
            "means within shuffled groups (reduced: eight shuffles repeat)",
            "arXiv 2007.00433",
            topology="random_groups",
        ),
        "ssd_sgd": Algorithm(
            "extrapolated local steps between late means (reduced: no server momentum)",
            "arXiv 2012.05396",
            order="awc",
            averaging="ssd_sgd",
            topology="every({period}, complete)",
            period=5,
        ),
        "swarm_sgd": Algorithm(
            "asynchronous pairs with local steps between averages (reduced: no quantization)",
            "Nadiradze et al. 2019, arXiv 1910.12308",
            averaging="swarm",
            topology="every({period}, {topology})",
            period=4,
            alone=_ASYNCHRONOUS,
        ),
        "adsgd": Algorithm(
            "asynchronous SGD on the newest model received from each neighbour",
            "arXiv 2505.10322",
            averaging="mailbox",
            alone=_ASYNCHRONOUS,
        ),
        "layup": Algorithm(
            "each layer is updated and pushed to a random neighbour during backward",
            "Fokam et al. 2024, arXiv 2410.05985",
            averaging="layer_push",
            alone=_ASYNCHRONOUS,
        ),
        "lock_free_sgd": Algorithm(
            "lock-free local steps, summed by an asynchronous server (reduced: threads are staleness)",
            "arXiv 2210.02882",
            averaging="server",
            topology="every({period}, complete)",
            period=4,
            alone=_ASYNCHRONOUS,
        ),
        "large_delay_sgd": Algorithm(
            "an asynchronous server with learning rates for large delays "
            "(reduced: no projection, delays do not grow)",
            "Zhou et al. 2021, arXiv 2107.02919",
            averaging="decaying_server",
            topology="complete",
            alone=_ASYNCHRONOUS,
        ),
        "al_dsgd": Algorithm(
            "a pull towards the neighbours of lowest loss and highest degree",
            "He et al. 2024, arXiv 2405.11389",
            averaging="al_dsgd",
        ),
        "choco": Algorithm(
            "top-k of the differences from what the neighbours have received so far",
            "Koloskova et al. 2019, arXiv 1902.00340",
            averaging="choco",
        ),
        "consensus_control": Algorithm(
            "a round only while the consensus distance is above a threshold",
            "Kong et al. 2021, arXiv 2102.04828",
            topology="above(0.5, {topology})",
        ),
        "d2": Algorithm(
            "exact diffusion: a correction term removes the bias of heterogeneous data",
            "Tang et al. 2018, arXiv 1803.07068",
            averaging="d2",
            topology="lazy({topology})",
        ),
        "dadam": Algorithm(
            "Adam on every worker, moments never sent",
            "From Promise to Practice, ICLR 2025, arXiv 2410.11998",
            optimizer="adam",
            order="awc",
            lr=0.003,
        ),
        "damsgrad": Algorithm(
            "AMSGrad with second moments averaged across workers",
            "Chen et al. 2021, arXiv 2109.03194",
            order="awc",
            averaging="amsgrad",
            lr=0.003,
        ),
        "deepsqueeze": Algorithm(
            "compressed parameters with error feedback",
            "Tang et al. 2019, arXiv 1907.07346",
            averaging="deepsqueeze",
        ),
        "diloco": Algorithm(
            "an outer step with Nesterov momentum on the workers' mean update",
            "Douillard et al. 2023, arXiv 2311.08105",
            optimizer="adamw",
            averaging="diloco",
            topology="every({period}, complete)",
            period=16,
            lr=0.003,
        ),
        "dc_s3gd": Algorithm(
            "an All-Reduce overlapped with the next step, gradients corrected for its delay",
            "Rigazzi 2019, arXiv 1911.02516",
            averaging="dc_s3gd",
            order="awc",
            topology="complete",
        ),
        "decentlam": Algorithm(
            "momentum of local step plus averaging, without the bias of local momentum",
            "Yuan et al. 2021, arXiv 2104.11981",
            averaging="decentlam",
            lr=0.02,
        ),
        "dpsgd": Algorithm(
            "SGD, then the mean with the neighbours",
            "Lian et al. 2017, arXiv 1705.09056",
        ),
        "gradient_tracking": Algorithm(
            "steps along an estimate of the mean gradient, which is sent with the parameters",
            "Nedić et al. 2017, arXiv 1607.03218",
            averaging="gradient_tracking",
        ),
        "ldsgd": Algorithm(
            "local SGD with neighbours: one gossip round per period",
            "Li et al. 2019, arXiv 1910.09126",
            topology="every({period}, {topology})",
            period=4,
        ),
        "local_sgd": Algorithm(
            "independent SGD steps, and the mean of all workers once per period",
            "Stich 2018, arXiv 1805.09767",
            topology="every({period}, complete)",
            period=4,
        ),
        "moniqua": Algorithm(
            "parameters modulo a bound in a few bits, which a neighbour with close values can decode",
            "Lu and De Sa 2020, arXiv 2002.11787",
            averaging="moniqua",
        ),
        "muon": Algorithm(
            "Muon on every worker, parameters are averaged",
            "Liu et al. 2025, arXiv 2502.16982",
            optimizer="muon",
            order="awc",
            lr=0.02,
        ),
        "noloco": Algorithm(
            "an outer step with one random partner, without a global barrier",
            "Kolehmainen et al. 2025, arXiv 2506.10911",
            optimizer="adam",
            averaging="noloco",
            topology="every({period}, random_matching)",
            period=16,
            lr=0.003,
        ),
        "oldsgd": Algorithm(
            "local SGD whose exchange overlaps with all the local steps",
            "arXiv 2601.01493",
            order="awc",
            topology="every({period}, lazy({topology}))",
            period=4,
            delay="period",
        ),
        "osgp": Algorithm(
            "push-sum along directed rounds, overlapped with compute",
            "Assran et al. 2018, arXiv 1811.10792",
            order="awc",
            averaging="push_sum",
        ),
        "powergossip": Algorithm(
            "low-rank differences between neighbours, by a joint power iteration",
            "Vogels et al. 2020, arXiv 2008.01425",
            averaging="powergossip",
        ),
        "scalecom": Algorithm(
            "sparse updates at indices that a rotating leader chooses, with error feedback",
            "Chen et al. 2020, arXiv 2104.11125",
            averaging="scalecom",
            topology="complete",
        ),
        "sgp": Algorithm(
            "push-sum along directed rounds",
            "Assran et al. 2018, arXiv 1811.10792",
            averaging="push_sum",
        ),
        "slowmo": Algorithm(
            "slow momentum on the workers' mean update",
            "Wang et al. 2019, arXiv 1910.00643",
            averaging="slowmo",
            topology="every({period}, complete)",
            period=16,
        ),
        "sparseloco": Algorithm(
            "DiLoCo that sends 3 % of its differences in 2 bits, with error feedback as its momentum",
            "Sarfi et al. 2025, arXiv 2508.15706",
            optimizer="adamw",
            averaging="sparseloco",
            topology="every({period}, complete)",
            period=15,
            lr=0.003,
        ),
        "streaming_diloco": Algorithm(
            "DiLoCo with a fragment of the parameters in each round",
            "Douillard et al. 2025, arXiv 2501.18512",
            optimizer="adamw",
            averaging="streaming_diloco",
            topology="every({period}, complete)",
            period=4,
            delay=1,
            lr=0.003,
        ),
        "qg_dadam": Algorithm(
            "Adam with quasi-global moments, which follow the averaged update",
            "Lin et al. 2021, arXiv 2102.04761",
            averaging="qg_dadam",
            lr=0.001,
        ),
        "qg_dsgdm": Algorithm(
            "SGD with quasi-global momentum, which follows the averaged update",
            "Lin et al. 2021, arXiv 2102.04761",
            averaging="qg_dsgdm",
            lr=0.02,
        ),
    },
)
"""The registry of all algorithms, by name."""

names = TABLE.names


def build(name: str) -> Algorithm:
    """Look up an algorithm by name."""
    return replace(TABLE[name], name=name)
