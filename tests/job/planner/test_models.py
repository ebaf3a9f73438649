"""``plan --model``: built-in names, local folders and the Hub."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import torch
from huggingface_hub import constants
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, BertConfig, GPT2Config, LlamaConfig

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.adapters import find_rank
from hf_decentral.job.planner.models import describe_model
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.units import MODELS

LLAMA = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 2}
CONFIGS = {
    "llama": LlamaConfig(**LLAMA, architectures=["LlamaForCausalLM"]),
    "gpt2": GPT2Config(n_layer=2, n_embd=128, n_head=2, architectures=["GPT2LMHeadModel"]),
}


class Hub(BaseHTTPRequestHandler):
    """Answers like the Hub for ``owner/open``, ``owner/gated`` and a name that it does not know."""

    def do_HEAD(self):
        body = CONFIGS["gpt2"].to_json_string().encode()
        name = self.path.split("/")[2]
        self.send_response(200 if name == "open" else 401)
        if name != "open":
            self.send_header("X-Error-Code", "GatedRepo" if name == "gated" else "RepoNotFound")
        self.send_header("X-Repo-Commit", "0" * 40)
        self.send_header("ETag", '"config"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_GET = do_HEAD

    def log_message(self, *_):
        pass


@pytest.fixture
def hub(monkeypatch, tmp_path):
    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, address)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        yield
        server.shutdown()


def list_trained_shapes(model):
    return tuple(tuple(p.shape) for p in model.parameters() if p.requires_grad)


def test_built_in_names_need_no_network():
    assert describe_model(" GPT2 ").parameters == MODELS["gpt2-small"]
    with pytest.raises(SettingsError, match="Did you mean 'gpt2-xl'"):
        describe_model("gpt-2-xl")


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
@pytest.mark.parametrize("name", CONFIGS)
def test_a_folder_gives_the_shapes_of_its_model_and_of_its_peft_adapter(tmp_path, name):
    CONFIGS[name].save_pretrained(tmp_path)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(CONFIGS[name])
    assert describe_model(str(tmp_path)) == (model.num_parameters(), list_trained_shapes(model), True)

    adapter = get_peft_model(model, LoraConfig(r=8, target_modules="all-linear"))
    job, _ = PlanSettings(model=str(tmp_path), rank=8, step_seconds=1).load_cluster_profile()
    assert job.work.shapes == list_trained_shapes(adapter) and find_rank(job) == 8
    assert job.work.parameter_bytes == 4 * adapter.num_parameters(only_trainable=True)


def test_a_large_model_is_counted_whole_and_tiled_from_a_sample(tmp_path):
    LlamaConfig(architectures=["LlamaForCausalLM"]).save_pretrained(tmp_path)
    model = describe_model(str(tmp_path))
    assert model.parameters == MODELS["llama-2-7b"] and 5 < model.shapes.count((4096, 11008)) < 8


def test_an_encoder_is_no_generative_language_model(tmp_path):
    BertConfig().save_pretrained(tmp_path)
    model = describe_model(str(tmp_path))
    assert model.parameters == MODELS["bert-base"] and not model.is_language_model


def test_custom_code_is_refused_and_never_run(tmp_path):
    config = {"model_type": "custom", "auto_map": {"AutoConfig": "custom.Config"}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "custom.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    with pytest.raises(SettingsError, match=r"(?s)without custom code.*--params"):
        describe_model(str(tmp_path))
    assert not (tmp_path / "ran").exists()


def test_a_hub_name_needs_the_network_only_once(hub, monkeypatch):
    found = describe_model("owner/open")
    assert (128, 384) in found.shapes
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert describe_model("owner/open") == found
    with pytest.raises(SettingsError, match=r"(?s)'owner/other'.*the network"):
        describe_model("owner/other")


@pytest.mark.parametrize(
    ("name", "said"), [("owner/gated", "is gated"), ("owner/typo", "spelling"), ("./no/folder", "a folder")]
)
def test_a_model_that_cannot_be_had_is_named_with_the_reason(hub, name, said):
    with pytest.raises(SettingsError, match=f"(?s)'{name}'.*{said}"):
        describe_model(name)
