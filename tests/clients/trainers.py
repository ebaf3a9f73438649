"""The trainers of TRL and sentence-transformers, as their manuals use them, on tiny random models."""

import os
import signal
from functools import partial
from pathlib import Path

import transformers
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import TrainerCallback, set_seed

from tests.clients.script import ARGUMENTS, EVAL_ROWS, TRAIN_ROWS, copy_weights, evaluate
from tests.clients.tasks import LLAMA, TEXT

LEFT_OUT = {"AsyncGRPOTrainer": "it needs a vLLM server and FlashAttention, and so a GPU"}
PRETRAINED = {
    "llama": "LlamaForCausalLM",
    "teacher": "LlamaForCausalLM",
    "llama-scorer": "LlamaForSequenceClassification",
    "bert": "BertModel",
    "bert-scorer": "BertForSequenceClassification",
    "bert-masked": "BertForMaskedLM",
}
STOP_STEP = 3  # between two scheduled checkpoints
# The highest loss counts as the best, so that the best checkpoint is rarely the last.
SCHEDULE = ARGUMENTS | {
    "eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True,
    "metric_for_best_model": "loss", "greater_is_better": True,
}  # fmt: skip


def make_columns(*names, rows=TRAIN_ROWS, **more):
    """Return a data set with texts of several lengths in ``names``, and ``more[name](k)`` in row ``k``."""

    def make_text(seed):
        return "".join(f" w{2 + seed * (k + 3) % 37}" for k in range(2 + seed % 5))

    texts = {name: [make_text(k * (j + 1) + j) for k in range(rows)] for j, name in enumerate(names)}
    return Dataset.from_dict(texts | {name: list(map(make, range(rows))) for name, make in more.items()})


def split(data):
    return {"train_dataset": data, "eval_dataset": data.select(range(EVAL_ROWS))}


def write_pretrained(folder):
    """Write the models that the scripts load, each with a tokenizer, as if they had been downloaded."""
    words = Tokenizer(models.WordLevel({f"w{k}": k for k in range(40)}, "w0"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="w0", eos_token="w1", model_max_length=32
    )
    common = {"pad_token_id": 0, "eos_token_id": 1, "num_labels": 1, "initializer_range": 0.1}
    bert = TEXT | {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    set_seed(0)
    for name, class_name in PRETRAINED.items():
        model_class = getattr(transformers, class_name)
        config = model_class.config_class(**common, **(LLAMA if "Llama" in class_name else bert))
        model_class(config).save_pretrained(folder / name)
        tokenizer.save_pretrained(folder / name)


# ---- TRL ----


def reward_sum(completion_ids, **_):
    return [float(sum(ids) % 7) for ids in completion_ids]


def make_trl_trainer(name, output, lora=False):
    import trl
    from peft import LoraConfig

    # With a small rate, rounded gradients hardly ever change a sampled token.
    sampling = {"max_completion_length": 4, "learning_rate": 1e-4}
    groups = sampling | {"num_generations": 2}
    data, settings, more = {
        "SFT": (make_columns("prompt", "completion"), {}, {}),
        "DPO": (make_columns("prompt", "chosen", "rejected"), {}, {}),
        "KTO": (make_columns("prompt", "completion", label=lambda k: k % 7 in (0, 1, 4)), {}, {}),
        "Reward": (make_columns("chosen", "rejected"), {"learning_rate": 2e-3}, {}),
        "GRPO": (make_columns("prompt", rows=32), groups, {"reward_funcs": reward_sum}),
        "RLOO": (make_columns("prompt", rows=32), groups, {"reward_funcs": reward_sum}),
        "Distillation": (make_columns("prompt", rows=64), sampling, {"teacher_model": "./teacher"}),
    }[name]
    model = "./llama-scorer" if name == "Reward" else "./llama"
    if lora:
        more["peft_config"] = LoraConfig(r=32, lora_alpha=64, task_type="CAUSAL_LM")
    args = getattr(trl, f"{name}Config")(output, bf16=False, **SCHEDULE | settings)
    set_seed(0)
    return getattr(trl, f"{name}Trainer")(model, args=args, **split(data), **more)


# ---- sentence-transformers ----


def make_sentence_trainer(output, loss="MultipleNegativesRankingLoss", **options):
    """Return a trainer whose model has a module in a subfolder, and whose evaluator runs on one worker."""
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer import evaluation, losses, modules

    encoder = modules.Transformer("./bert")
    set_seed(0)
    model = st.SentenceTransformer(modules=[encoder, modules.Pooling(32), modules.Dense(32, 32)])
    pairs = make_columns("a", "b", rows=EVAL_ROWS, score=lambda k: k % 4 / 4).to_dict()
    return st.SentenceTransformerTrainer(
        model,
        st.SentenceTransformerTrainingArguments(output, **SCHEDULE | {"learning_rate": 2e-3}),
        loss=getattr(losses, loss)(model, **options),
        evaluator=evaluation.EmbeddingSimilarityEvaluator(*pairs.values()),
        **split(make_columns("anchor", "positive")),
    )


def make_cross_encoder_trainer(output):
    import sentence_transformers as st

    model = st.CrossEncoder("./bert-scorer")
    # Stock DDP fails while it looks for this model's unused parameters.
    args = st.CrossEncoderTrainingArguments(output, ddp_find_unused_parameters=False, **SCHEDULE)
    data = make_columns("a", "b", label=lambda k: float(k % 4 == 0))
    return st.CrossEncoderTrainer(model, args, **split(data))


def make_sparse_trainer(output):
    import sentence_transformers as st
    from sentence_transformers.sparse_encoder import losses

    model = st.SparseEncoder("./bert-masked")
    ranking = losses.SparseMultipleNegativesRankingLoss(model)
    loss = losses.SpladeLoss(model, ranking, document_regularizer_weight=0.01, query_regularizer_weight=0.01)
    args = st.SparseEncoderTrainingArguments(output, **SCHEDULE | {"learning_rate": 2e-3})
    return st.SparseEncoderTrainer(model, args, loss=loss, **split(make_columns("query", "document")))


def make_multi_vector_trainer(output):
    import sentence_transformers as st
    from sentence_transformers.multi_vector_encoder import losses, scoring

    set_seed(0)
    model = st.MultiVectorEncoder("./bert")
    # The default is an attribute of the model, which stock DDP's wrapper hides.
    loss = losses.MultiVectorMultipleNegativesRankingLoss(model, similarity_fct=scoring.colbert_scores)
    args = st.MultiVectorEncoderTrainingArguments(output, **SCHEDULE | {"learning_rate": 2e-3})
    return st.MultiVectorEncoderTrainer(model, args, loss=loss, **split(make_columns("query", "document")))


TRAINERS = {
    **{
        f"{name}Trainer": partial(make_trl_trainer, name)
        for name in ("SFT", "DPO", "KTO", "Reward", "GRPO", "RLOO", "Distillation")
    },
    "SFTTrainer_lora": partial(make_trl_trainer, "SFT", lora=True),
    "SentenceTransformerTrainer": make_sentence_trainer,
    # This loss gathers the other worker's rows, and runs its own backward passes.
    "SentenceTransformerTrainer_cached": partial(
        make_sentence_trainer,
        loss="CachedMultipleNegativesRankingLoss",
        mini_batch_size=2,
        gather_across_devices=True,
    ),
    "CrossEncoderTrainer": make_cross_encoder_trainer,
    "SparseEncoderTrainer": make_sparse_trainer,
    "MultiVectorEncoderTrainer": make_multi_vector_trainer,
}


# ---- the jobs ----


class Steps(TrainerCallback):
    """Notes the trained steps, and signals this worker after ``stop_step``, as its launcher would."""

    def __init__(self, stop_step=None):
        self.steps, self.stop_step = [], stop_step

    def on_step_end(self, args, state, control, **kwargs):
        self.steps.append(state.global_step)
        if state.global_step == self.stop_step:
            os.kill(os.getpid(), signal.SIGTERM)


def finish(trainer):
    trainer.save_model(f"{trainer.args.output_dir}/final")
    state = trainer.state
    return {
        "weights": copy_weights(trainer.model),
        "log": list(state.log_history),
        "best": Path(state.best_model_checkpoint).name,
    }


def train(cell, mode, results):
    trainer = TRAINERS[cell](f"{mode}/{cell}")
    if mode == "stock":
        trainer.save_model(f"{mode}/{cell}/start")
    trainer.train()
    return finish(trainer) | {"evaluation": evaluate(trainer, cell, mode, results)}


def interrupt(cell, mode, results):
    """Train until a signal, and return the status with which a script of one job would exit."""
    trainer = TRAINERS[cell](f"{mode}/{cell}-interrupted")
    trainer.add_callback(Steps(STOP_STEP))
    try:
        trainer.train()
    except SystemExit as stop:
        return stop.code
    return 0


def resume(cell, mode, results):
    trainer = TRAINERS[cell](f"{mode}/{cell}-interrupted")
    trainer.add_callback(steps := Steps())
    trainer.train(resume_from_checkpoint=True)
    return finish(trainer) | {"steps": steps.steps}
