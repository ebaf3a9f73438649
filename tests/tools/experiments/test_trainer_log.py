"""When the Trainer's clock runs."""

from types import SimpleNamespace

from accelerate import Accelerator
from accelerate.state import AcceleratorState
from transformers import TrainerControl, TrainerState

from hf_decentral import DecentralizedPlugin
from hf_decentral.tools.experiments import meter
from hf_decentral.tools.experiments.trainer_log import MetricsLogCallback
from hf_decentral.trainer.lockstep import _acts_same_on_all_workers


def test_logging_counts_as_training_and_validation_does_not(monkeypatch, request):
    request.addfinalizer(lambda: AcceleratorState._reset_state(reset_partial_state=True))
    clock, seconds = 0, []
    monkeypatch.setattr(meter, "read_clock_after_device_sync", lambda device: clock)
    log = MetricsLogCallback(DecentralizedPlugin("ring").attach(Accelerator(cpu=True)))
    for step, event in enumerate(["should_log", "should_evaluate", "should_save", "should_training_stop"]):
        log.on_step_begin(None, TrainerState(global_step=step), TrainerControl())
        clock += 1
        log.on_step_end(None, TrainerState(global_step=step + 1), TrainerControl(**{event: True}))
        seconds.append(log.meter.get_time_and_byte_totals()["seconds"])
        clock += 10
    assert seconds == [1, 12, 13, 14]


def test_the_log_gathers_network_bytes_once_for_a_step(tmp_path, monkeypatch, request):
    request.addfinalizer(lambda: AcceleratorState._reset_state(reset_partial_state=True))
    log = MetricsLogCallback(DecentralizedPlugin("ring").attach(Accelerator(cpu=True)))
    gathers, gather = [], log.meter.gather
    monkeypatch.setattr(log.meter, "gather", lambda: gathers.append(gather()))
    event = SimpleNamespace(output_dir=tmp_path), TrainerState(global_step=1), TrainerControl()
    log.on_log(*event, logs={"loss": 1.0})
    log.on_save(*event)
    log.on_train_end(*event)
    assert len(gathers) == 2  # once for the step, and once at the end
    assert len((tmp_path / "metrics.jsonl").read_text().splitlines()) == 2
    assert _acts_same_on_all_workers(MetricsLogCallback)  # or workers would communicate after every step
