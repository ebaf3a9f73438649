"""Check that an export is a stock checkpoint."""

import json
import pickle
import re
from types import SimpleNamespace

import torch

OURS = re.compile(
    rb"hf_decentral\b|decentral_|look_ahead|accum_grad|accum_warmup|accumadam|KeptFlags|StreamPosition"
)


class StockUnpickler(pickle.Unpickler):
    """Loads as a process does in which this package is not installed."""

    def find_class(self, module, name):
        assert not module.startswith("hf_decentral"), f"{module}.{name}"
        return super().find_class(module, name)


def assert_holds_nothing_of_ours(folder):
    stock_pickle = SimpleNamespace(__name__="pickle", Unpickler=StockUnpickler, load=pickle.load)
    for path in filter(lambda path: path.is_file(), folder.rglob("*")):
        content = path.read_bytes()
        if path.suffix in (".pt", ".pth", ".bin", ".pkl"):
            loaded = torch.load(path, "cpu", stock_pickle, weights_only=False)
            if path.name == "training_args.bin":  # its values hold the user's paths
                content = repr([*vars(loaded), loaded.optim, loaded.optim_args]).encode()
        elif path.name == "trainer_state.json":
            content = repr(json.loads(content)["stateful_callbacks"]).encode()
        elif path.name == ".metadata":
            with path.open("rb") as file:
                content = repr(list(StockUnpickler(file).load().state_dict_metadata)).encode()
        assert not OURS.findall(content), (path, set(OURS.findall(content)))
