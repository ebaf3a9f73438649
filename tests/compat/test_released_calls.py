"""Calls in their released form do what they did."""

from __future__ import annotations

import copy
import io
from dataclasses import replace

import numpy as np
import pytest
import torch

from hf_decentral import averaging, codecs, decentralize, errors, gossip, timing, topology
from hf_decentral.timing import Cluster
from hf_decentral.timing.links import Links
from hf_decentral.timing.measured import Work
from hf_decentral.transport import Memory
from tests.processes import run
from tests.sync.allreduce.given_gradients import noise

pytestmark = pytest.mark.filterwarnings("ignore:hf_decentral.* moved to:FutureWarning")


def stepped(name="complete", **how):
    """Four simulated workers after a step that takes worker i from 0 to i."""
    model = torch.nn.Linear(1, 4, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    decentralize(optimizer, name, model=model, transport=Memory(4), **how)
    model.weight.grad = -torch.arange(4.0)[:, None]
    optimizer.step()
    return model, optimizer


def values(model):
    return model.weight.flatten().tolist()


def test_flush_applies_the_average_once_and_settle_does_not():
    (model, optimizer), (other, unflushed) = stepped("ring"), stepped("ring")
    gossip(optimizer).settle()
    assert values(model) == gossip(optimizer).flats()[0][:, 0].tolist() == [0, 1, 2, 3]
    gossip(optimizer).flush()
    assert values(model) == pytest.approx([4 / 3, 1, 2, 5 / 3])
    optimizer.step()
    unflushed.step()
    assert values(model) == values(other)


@pytest.mark.parametrize("order", ["awc", "cta"])
def test_a_gossiping_model_is_saved_and_copied_without_its_gossip(order):
    model, optimizer = stepped(order=order)
    torch.save(model, file := io.BytesIO())
    assert b"hf_decentral" not in file.getvalue()
    for clone in (torch.load(io.BytesIO(file.getvalue()), weights_only=False), copy.deepcopy(model)):
        assert clone(torch.ones(1)).tolist() == values(model) == [0, 1, 2, 3]
        clone.load_state_dict(model.state_dict())  # must not discard the original's exchange
    gossip(optimizer).flush()
    assert values(model) == [1.5] * 4


def test_early_is_accepted():
    with pytest.warns(FutureWarning, match="early=True has no effect"):
        assert values(stepped(early=True)[0]) == [0, 1, 2, 3]


def test_a_custom_averaging_method(monkeypatch):
    checked = []

    def part_way(share):
        return averaging.Averaging(
            averaging.plain,
            land=lambda x, arrived, sent, state: x.add_(arrived - sent, alpha=share),
            orders=("atc",),
            whole=True,
            check_optimizer=checked.append,
        )

    monkeypatch.setitem(averaging.TABLE, "part_way", averaging.Entry(part_way, "", (1,), (False,)))
    model, optimizer = stepped(averaging="part_way(0.5)", order="atc")
    assert values(model) == [0.75, 1.25, 1.75, 2.25] and optimizer in checked
    with pytest.raises(errors.SettingsError, match="works with order 'atc'"):
        stepped(averaging="part_way")
    with pytest.raises(errors.SettingsError, match="mean of all"):
        stepped("ring", averaging="part_way", order="atc")


def test_positional_arguments_keep_their_meaning():
    assert averaging.Averaging(averaging.plain, None, True).background
    assert topology.Entry(print, "", True).exact
    assert topology.Topology("own", 2, 1, print, (), (0, 1)).hosts == (0, 1)
    assert codecs.Blockwise(4, True).spreads and codecs.Half(torch.float16, True).spreads
    row = codecs.Row(lambda spreads, bits: codecs.Blockwise(bits, spreads), lambda bits: 0.5, (8,), (True,))
    assert row.gamma(8) == 0.5 and isinstance(row.make(8), codecs.Blockwise)
    assert str(errors.SettingsError("one text")) == "one text"
    assert errors.PeerLost("lost", (1,), 7).round == 7


def test_renamed_fields():
    cluster = replace(Cluster(crowding=1.5), crowding=2.0)
    assert cluster.contention == cluster.crowding == 2.0
    assert Work(8, drag_seconds=0.1) == Work(8, message_overhead_seconds=0.1)


def test_closed_forms():
    from hf_decentral.cluster.costs import Wire, ring_all_reduce

    assert ring_all_reduce(4, 1e6, Wire(0.01, 8e6)) == pytest.approx(6 * (0.01 + 0.25))


def test_the_example_of_link_costs():
    ring = topology.build("ring", 2)
    links = Links(Cluster(link="8mbit"), 2, ring)
    for costs in (links.together(), links.of(ring(0))):
        assert costs.arrivals(np.zeros(2), 1e6) == pytest.approx([1, 1], rel=0.1)


def test_simulated_pairs_reach_the_mean():
    from hf_decentral.cluster import Rows

    rows = Rows(torch.arange(4.0)[:, None], lambda x, *_: 0 * x, lambda *_: None)
    timing.Pairs(Cluster(), timing.neighbours(topology.build("ring", 4)), split=True).drive(rows, updates=200)
    assert rows.x.flatten().tolist() == pytest.approx([1.5] * 4)


def meet(rank):
    from hf_decentral.cluster import Meetings

    x = torch.tensor([float(rank)])
    with Meetings([x], timing.neighbours(topology.build("ring", 2))) as meetings:
        for _ in range(3 * rank):
            with meetings.local_step():
                x += 1
    return x.item(), meetings.averages


@pytest.mark.processes
def test_meetings_average_between_processes():
    assert run(2, meet) == [(2.0, 4)] * 2


def test_copies_of_compare_quality_gossip_where_there_is_no_switch():
    from hf_decentral.plugin.all_reduced import AllReduced

    assert AllReduced("plain").rounds("ring", 4, None)(5).senders(0)
    assert not AllReduced("plain", 3).rounds("then(ring, 3, allreduce)", 4, None)(5).senders(0)


def test_an_override_under_a_released_name_takes_effect():
    class Doubling:
        def seconds(self, *args):
            return 2 * super().seconds(*args)

    class Doubled(Doubling, Cluster):
        pass

    class Later(Doubled):
        def draw_compute_seconds(self, *args):
            return 1 + super().draw_compute_seconds(*args)

    for cluster, expected in ((Doubled("0.1"), 0.2), (Later("0.1"), 1.2)):
        for draw in (cluster.seconds, cluster.draw_compute_seconds):
            assert draw(3, 0) == pytest.approx([expected] * 3)


def test_a_static_method_works_under_its_released_name():
    rounds = topology.build("ring", 4).list_repeating_rounds()
    assert topology.Topology.cycle("mine", rounds)(0) == rounds[0]


def test_the_released_function_for_flat_gradients_keeps_its_residuals():
    from hf_decentral.engine.all_reduce import mean_in_codes

    gradients = noise(0, 3, 5000)
    residuals = torch.zeros(3, 5000)
    total = sum(mean_in_codes("int4", gradients, residuals) for _ in range(2))
    assert residuals.abs().max() > 0.01
    torch.testing.assert_close(total + residuals.mean(0), 2 * gradients.mean(0))
