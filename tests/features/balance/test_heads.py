"""Each kind of listed head gives DDP's gradient when split, and nothing else is split unless declared."""

from functools import partial, partialmethod, wraps

import pytest
import torch
import transformers
from datasets import Dataset

from hf_decentral.features.balance.heads import PEFT_METHODS
from hf_decentral.features.balance.known_loss import TrainerLoss
from hf_decentral.features.balance.losses import make_label_counter
from hf_decentral.features.balance.shares import LossReduction
from hf_decentral.trainer.heads import HEADS
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from tests import processes
from tests.features.balance.heads import TWO_STEPS, TYPICAL_HEADS, check_split, compare_head, make_rows
from tests.features.balance.tiny_models import build, build_with_peft, make_texts, make_tokenizer, peft, trl
from tests.features.balance.trainers import SHORT, assert_equals_stock, make_trainer
from tests.trainer import runs

pytestmark = pytest.mark.processes
CASES = [
    *((name,) for name in TYPICAL_HEADS),
    *(("LlamaForCausalLM", method, "CAUSAL_LM") for method in PEFT_METHODS),
    *(
        ("T5ForConditionalGeneration", method, "SEQ_2_SEQ_LM")
        for method in ("PROMPT_TUNING", "PREFIX_TUNING")
    ),
    ("BertForSequenceClassification", "P_TUNING", "SEQ_CLS"),
]


@pytest.mark.exhaustive
def test_each_kind_of_head_and_every_adapter_gives_ddps_gradient(tmp_path):
    processes.run(2, compare_listed, str(tmp_path), timeout=300)


def compare_listed(rank, folder):
    for case in CASES:
        compare_head(folder, *case)


def test_the_classifiers_of_each_listed_decoder_are_listed():
    families = [name.removesuffix("ForCausalLM") for name in HEADS if name.endswith("ForCausalLM")]
    families[families.index("Gemma3")] = "Gemma3Text"  # the other also takes images
    names = {f"{family}For{task}Classification" for family in families for task in ("Sequence", "Token")}
    assert {name for name in names if hasattr(transformers, name)} <= HEADS.keys()


def test_a_soft_prompt_makes_the_first_label_count():
    ids = torch.arange(1, 7).repeat(2, 1)
    for method in ("PROMPT_TUNING", "P_TUNING", "PREFIX_TUNING"):
        model, batch = (
            build_with_peft("LlamaForCausalLM", method, "CAUSAL_LM"),
            {"input_ids": ids, "labels": ids},
        )
        divisor = model(**batch, num_items_in_batch=1).loss / model(**batch).loss
        assert make_label_counter(model)(batch) == round(divisor.item()), method


def compare_heads(rank, folder):
    deberta = partial(build, "DebertaV2ForSequenceClassification")
    for labels in ([0, 1, -1, 1, 0, 0, -1, 1], [[k / 8, 1 - k / 8] for k in range(8)]):
        rows = [{**row, "labels": labels[k % 8]} for k, row in enumerate(make_rows(""))]
        check_split(folder, deberta, rows.copy, f"DeBERTa with {labels}")
    for name in ("LlamaForCausalLM", "BertForTokenClassification", "T5ForConditionalGeneration"):
        check_split(folder, partial(build, name, lora=True), partial(make_rows, name), f"LoRA on {name}")
    left = transformers.DataCollatorForLanguageModeling(make_tokenizer(padding_side="left"), mlm=False)
    check_split(folder, runs.model, make_texts, "left padding", left)
    rows = [{**row, "labels": -100.0 * (k % 3 == 0)} for k, row in enumerate(make_rows(""))]
    check_split(
        folder, partial(build, "BertForSequenceClassification", num_labels=1), rows.copy, "regression"
    )
    rows = [
        {"input_ids": row["input_ids"], "start_positions": k % 7, "end_positions": k % 8}  # some are cut off
        for k, row in enumerate(make_rows(""))
    ]
    with pytest.MonkeyPatch.context() as patch:
        weighted = partial(torch.nn.CrossEntropyLoss, torch.tensor([1.0, 9.0]))
        patch.setattr(transformers.models.bert.modeling_bert, "CrossEntropyLoss", weighted)
        labelled = [{**row, "labels": int(k % 4 == 3)} for k, row in enumerate(make_rows(""))]
        bert = partial(build, "BertForSequenceClassification")
        assert_equals_stock(partial(make_trainer, folder, bert, labelled.copy, TWO_STEPS), "weights", "3,1")
    answers = partial(build, "BertForQuestionAnswering")
    assert_equals_stock(partial(make_trainer, folder, answers, rows.copy, TWO_STEPS), "answers", "7,1")


@pytest.mark.exhaustive
def test_heads_give_ddps_gradient(tmp_path):
    processes.run(2, compare_heads, str(tmp_path), timeout=200)


def compare_sft(rank, folder):
    def make(model, balance=None):
        kind = type("Own", (DecentralizedTrainerMixin, trl.SFTTrainer), {}) if balance else trl.SFTTrainer
        more = {"bf16": False, "max_steps": 2, "logging_steps": 2, "gradient_accumulation_steps": 3}
        args = trl.SFTConfig(**runs.settings(folder, **SHORT | more))
        data = Dataset.from_list(make_texts())
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DECENTRAL_BALANCE", balance or "equal")
            made.append(kind(model(), args, train_dataset=data, processing_class=make_tokenizer()))
        return made[-1]

    for model, share in (  # of the padded tokens
        (runs.model, 0.963),
        (partial(build, "LlamaForCausalLM", lora=True), 0.963),
        (partial(build, "MixtralForCausalLM", output_router_logits=True), 0.868),
    ):
        made = []
        ours, metrics = assert_equals_stock(partial(make, model), "SFT", "7,1")
        assert rank or metrics["sync_share_0"] == pytest.approx(share, abs=1e-3), metrics["sync_share_0"]
        expected, found = (trainer.state.log_history[0] for trainer in made)
        assert {"entropy", "mean_token_accuracy", "num_tokens"} < set(expected)
        assert {name: found[name] for name in expected} == pytest.approx(expected, rel=1e-5)
        assert ours.state.total_flos > 0 and not ours._metrics["eval"]


@pytest.mark.exhaustive
def test_sft_trainer_logs_ddps_metrics(tmp_path):
    processes.run(2, compare_sft, str(tmp_path), timeout=200)


def check_changed_losses(rank, folder):
    def find(model, declared=None, **attributes):
        trainer = transformers.Trainer(model, transformers.TrainingArguments(**runs.settings(folder)))
        vars(trainer).update(attributes)
        return TrainerLoss(trainer, model, declared).rule.limits.reduction

    stock, subclass, patched, hooked, own_function, adapted = (runs.model() for _ in range(6))
    remote = {"__module__": "transformers_modules.gpt2"}
    subclass.__class__ = type("GPT2LMHeadModel", (type(stock),), remote)
    patched.forward = wraps(patched.forward)(lambda **inputs: None)
    hooked.register_forward_hook(lambda *_: None)
    own_function.loss_function = lambda *_: None
    classifier = build("LlamaForSequenceClassification")
    classifier.loss_function = lambda *_: None
    adalora = peft.AdaLoraConfig(total_step=4, target_modules=["c_attn"], fan_in_fan_out=True)
    assert find(stock) is find(torch.compile(stock, backend="eager")) is LossReduction.SUM
    lora = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", fan_in_fan_out=True)
    assert find(peft.get_peft_model(runs.model(), lora)) is LossReduction.SUM  # as in the example lora.py
    for model in (subclass, patched, hooked, own_function, classifier, peft.get_peft_model(adapted, adalora)):
        assert (find(model), find(model, "sum")) == (LossReduction.INDIVISIBLE, LossReduction.SUM)
    for name in ("compute_loss", "compute_loss_func", "label_smoother"):
        assert find(stock, **{name: lambda *_: None}) is LossReduction.INDIVISIBLE, name
    router = build("MixtralForCausalLM", output_router_logits=True)
    assert find(router, "sum") is find(stock, "other") is LossReduction.INDIVISIBLE
    check_patched_losses(find)


def check_patched_losses(find):
    bert, distilled = build("BertForSequenceClassification"), build("DistilBertForMaskedLM")
    nn, weight, module = torch.nn, torch.tensor([1.0, 9.0]), transformers.models.bert.modeling_bert
    kind, init = nn.CrossEntropyLoss, partialmethod(nn.CrossEntropyLoss.__init__, weight)
    for model, *change in (
        (bert, module, "CrossEntropyLoss", partial(kind, weight)),
        (bert, module, "CrossEntropyLoss", type("Weighted", (kind,), {"__init__": init})),
        (bert, module, "MSELoss", lambda: nn.MSELoss(reduction="sum")),
        (bert, kind, "__init__", init),
        (bert, nn.functional, "cross_entropy", partial(nn.functional.cross_entropy, weight=weight)),
        (runs.model(), transformers.loss.loss_utils, "fixed_cross_entropy", lambda *_: None),
        (distilled, distilled.mlm_loss_fct, "reduction", "sum"),
        (distilled, distilled, "mlm_loss_fct", kind(weight)),
    ):
        assert find(model) is not LossReduction.INDIVISIBLE
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(*change)
            assert (find(model), find(model, "sum")) == (LossReduction.INDIVISIBLE, LossReduction.SUM), change


def test_a_changed_loss_is_split_only_if_declared(tmp_path):
    processes.run(1, check_changed_losses, str(tmp_path))
