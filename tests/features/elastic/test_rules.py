"""Who forms a group, which state is accepted, and which settings are refused."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from itertools import combinations
from types import SimpleNamespace

import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from peft import LoraConfig, PromptEncoderConfig, get_peft_model
from torch import nn
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral.errors import DataError, SettingsError
from hf_decentral.features.elastic import quorum
from hf_decentral.features.elastic.config import is_majority
from hf_decentral.features.elastic.configs import describe_model_configs
from hf_decentral.features.elastic.plugin import make_elastic_handler
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.plugin.dealing import shard_dataset
from hf_decentral.plugin.loop import iterate_step_batches
from hf_decentral.sync.handlers.config import SyncConfig

OLD, NEW = [4, 4, "group"], [5, 5, "group"]
STORES = [f"192.0.2.{slot}:1" for slot in range(3)]


def host(slot, committed=(), request="r", **more):
    more = {"store": STORES[slot], "reached": dict.fromkeys(STORES, ""), **more}
    return quorum.HostStatus(f"host {slot}", slot, 3, committed=list(committed), request=request, **more)


def fresh(slot, **more):
    return host(slot, between_steps=True, **more)


def out_of(slots, *hosts):
    return [replace(host, slots=slots, overdue=True) for host in hosts]


GROUPS = {
    "the first of two": (out_of(2, host(0, NEW, between_steps=True)), ([0], [])),
    "the second of two": (out_of(2, host(1, NEW)), None),
    "the first of two never starts alone": (out_of(2, fresh(0, step=3, loaded=3)), None),
    "it takes the newer state": (
        out_of(2, fresh(0, step=3, loaded=3), host(1, NEW, step=5, between_steps=True)),
        ([0, 1], [0]),
    ),
    "the first half of four": (out_of(4, host(0, NEW), host(2, NEW)), ([0, 2], [])),
    "the other half": (out_of(4, host(1, NEW), host(2, NEW)), None),
    "a half that may have missed steps": (out_of(4, host(0, OLD), fresh(1)), None),
    "a minority": ([host(0, NEW, overdue=True)], None),
    "a member is still computing": ([host(0, NEW, overdue=True), host(1, NEW), host(2, NEW, "")], None),
    "a member hangs": (
        [host(0, NEW, overdue=True), host(1, NEW), host(2, NEW, "", stalled=True)],
        ([0, 1], []),
    ),
    "one holds the last result": ([host(0, OLD, prepared=NEW), host(1, NEW)], ([0, 1], [])),
    "one is behind": ([host(0, OLD), host(1, NEW), host(2, NEW)], ([1, 2], [])),
    "a newcomer in mid-step": ([fresh(0), host(1, NEW)], ([1], [])),
    "no new step alone": ([host(0, OLD), host(1, NEW, between_steps=True)], None),
    "a later checkpoint": ([fresh(0, step=99), host(1, NEW, between_steps=True)], ([0, 1], [0])),
    "no second run": ([fresh(0, overdue=True), fresh(1), host(2, NEW, "", stalled=True)], None),
    "the start waits for all": ([fresh(0), fresh(1)], None),
    "until the deadline": ([fresh(0, overdue=True), fresh(1, step=8)], ([0, 1], [0])),
    "a mixed state is no donor": ([fresh(0), fresh(1, step=8, mixed=True), fresh(2)], ([0, 1, 2], [1, 2])),
    "only mixed states": ([fresh(slot, mixed=True) for slot in range(3)], None),
    "the start waits for the tests": ([fresh(0), fresh(1), fresh(2, reached={})], None),
    "an untested newcomer": (
        [host(0, NEW, between_steps=True), host(1, NEW), fresh(2, reached={})],
        ([0, 1], []),
    ),
    "a newcomer that gave up": ([host(0, NEW), host(1, NEW), host(2, request="")], ([0, 1], [])),
    "one by one after a failure": (
        [host(0, NEW, between_steps=True, failed_joins={"1": 2, "2": 1}), fresh(1), fresh(2)],
        ([0, 2], [2]),
    ),
}


@pytest.mark.parametrize("case", GROUPS)
def test_members_and_joiners_of_the_next_group(case):
    hosts, expected = GROUPS[case]
    plan = quorum.plan_next_group(hosts)
    assert expected == (plan and ([h.slot for h in plan.members], [h.slot for h in plan.joiners]))


@pytest.mark.parametrize("total", range(1, 7))
def test_exactly_one_side_of_any_split_may_train(total):
    for side in (side for size in range(total + 1) for side in combinations(range(total), size)):
        assert is_majority(side, total) != is_majority(set(range(total)) - set(side), total)


def test_what_the_first_host_has_trained_alone_and_saved_outranks_the_state_of_one_that_waited():
    first, waited = hosts = out_of(2, fresh(0, step=99, loaded=99), host(1, NEW, step=5, between_steps=True))
    assert quorum.plan_next_group(hosts) is None and not quorum.has_latest_collective_result(waited, hosts)
    assert quorum.plan_next_group([first, replace(waited, committed=[])]).donor is first


def test_one_hosts_results_keep_all_from_starting_before_them():
    def refusal(step):
        return quorum.find_checkpoint_overwrite_error(
            quorum.plan_next_group([fresh(0), fresh(1, step=step), fresh(2, saved=30)])
        )

    assert "step 20" in str(refusal(20)) and "slot 2" in str(refusal(20))
    assert refusal(30) is None


@pytest.mark.parametrize(("loaded", "saved", "refused"), [(0, 30, True), (30, 30, False), (0, 6, False)])
def test_a_newcomer_does_not_drop_a_checkpoint_that_is_ahead_of_the_run(loaded, saved, refused):
    hosts = [host(0, NEW, step=5), host(1, NEW, step=5), fresh(2, step=loaded, saved=saved)]
    assert list(quorum.split_admitted_and_refused_hosts(hosts)[1]) == ["host 2"] * refused


def test_foreign_statuses_are_ignored():
    good = asdict(host(0, NEW))
    bad = [[], {}, good | {"step": "5"}, good | {"committed": ["x"]}, good | {"failed_joins": {"0": ""}}]
    assert quorum.parse_statuses([None, "{", *map(json.dumps, [*bad, good])]) == [host(0, NEW)]


def cut(hosts, *pairs):
    """Return the slots that are refused if these connections fail, each from a slot to a slot."""
    for source, target in pairs:
        hosts[source].reached[hosts[target].store] = "timed out"
    return [int(name[-1]) for name in quorum.split_admitted_and_refused_hosts(hosts)[1]]


@pytest.mark.parametrize("pairs", [[(0, 2)], [(2, 1)], [(0, 2), (1, 2)]])
def test_of_a_member_and_a_newcomer_that_cannot_connect_the_newcomer_is_refused(pairs):
    assert cut([host(0, NEW), host(1, NEW), fresh(2)], *pairs) == [2]


def test_at_the_start_only_the_host_that_is_cut_off_is_refused():
    assert cut([fresh(0), fresh(1), fresh(2)], (1, 0), (2, 0)) == [0]
    assert cut([fresh(0), fresh(1), fresh(2)], (1, 0), (1, 2), (0, 1), (2, 1)) == [1]
    assert cut([fresh(0, reached={}), fresh(1), fresh(2, reached={})], (1, 0), (1, 2)) == []
    assert cut([host(0, NEW), host(1, NEW), host(2, NEW)], (0, 1)) == []


def test_a_run_does_not_pause_for_an_untested_newcomer():
    assert quorum.list_hosts_ready_to_join([host(0, NEW), host(1, NEW, reached={}), fresh(2)]) == []
    assert quorum.list_hosts_ready_to_join([host(0, NEW), host(1, NEW), fresh(2)]) == [fresh(2)]


@pytest.mark.parametrize("processes", [1, 2])
def test_a_returning_host_continues_the_shuffled_order(processes):
    def loader():
        torch.manual_seed(0)
        shuffled = DataLoader(range(10 * processes), shuffle=True)
        return prepare_data_loader(shuffled, num_processes=processes, process_index=0)

    def rows(loader, start, seeds):
        accelerator = SimpleNamespace(_dataloaders=[loader], gradient_accumulation_steps=1)
        steps = iterate_step_batches(loader, range(start, 30), accelerator, seeds)
        return [int(batch) for _, (batch,) in steps]

    whole = rows(used := loader(), 0, seeds := {})
    assert whole[:10] != whole[10:20]
    torch.manual_seed(1)  # as joining does
    assert rows(used, 14, seeds) == rows(loader(), 14, {}) == whole[14:]


def test_shares_are_equally_long_and_cover_the_data():
    assert [list(shard_dataset(list("abcd"), slot, 3)) for slot in range(3)] == [
        ["c", "b"],
        ["a", "d"],
        ["b", "a"],
    ]
    with pytest.raises(DataError, match="without streaming"):
        shard_dataset(iter("abcd"), 0, 3)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"slot": None}, "without slot"),
        ({"lighthouse": None}, "without lighthouse"),
        ({"slot": 3}, "0 to 2"),
        ({"slot": -1}, "0 or more"),
        ({"lighthouse": "localhost:port"}, "HOST:PORT"),
        ({"topology": "auto"}, "by name"),
        ({"topology": "then(ring, 5, allreduce)"}, "by name"),
        ({"topology": "above(0.5, ring)"}, "consensus control"),
        ({"topology": "ring", "averaging": "int4"}, "averaging='int4'"),
        ({"algorithm": "diloco"}, "algorithm diloco"),
        ({"order": "atc"}, "order='atc'"),
    ],
)
def test_what_cannot_survive_is_refused(settings, message):
    with pytest.raises(SettingsError, match=message):
        make_elastic_handler(
            resolve_settings({"lighthouse": "localhost", "slot": 0, "slots": 3, **settings}, {}),
            SyncConfig(1),
        )


def test_hosts_compare_what_configurations_say_but_not_where_they_came_from(tmp_path):
    def described(heads=2, alpha=8, folder=None):
        config = GPT2Config(n_layer=1, n_embd=8, n_head=heads, vocab_size=16, bos_token_id=0, eos_token_id=0)
        model = GPT2LMHeadModel(config)
        if folder:
            model.config.problem_type = "regression"  # as a classifier's first forward pass sets it
            model.save_pretrained(folder)
            model = GPT2LMHeadModel.from_pretrained(folder)
        lora = LoraConfig(lora_alpha=alpha, target_modules=["c_fc", "c_attn"], fan_in_fan_out=True)
        return describe_model_configs(nn.ModuleList([get_peft_model(model, lora)])).items()

    assert described(folder=tmp_path) == described()
    assert described(4, 64) - described() == {("the model's n_head", "4"), ("the model's lora_alpha", "64")}


def test_prompt_learning_and_a_models_own_peft_config_are_described():
    model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=8, n_head=1, vocab_size=16))
    prompt = PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2, encoder_dropout=0.5)
    assert describe_model_configs(get_peft_model(model, prompt))["the model's encoder_dropout"] == "0.5"
    wrapper = nn.Module()
    wrapper.peft_config = LoraConfig(lora_alpha=3)
    assert describe_model_configs(wrapper)["the model's lora_alpha"] == "3"
