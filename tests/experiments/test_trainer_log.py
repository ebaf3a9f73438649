"""When the Trainer's clock runs."""

from accelerate import Accelerator
from accelerate.state import AcceleratorState
from transformers import TrainerControl, TrainerState

from hf_decentral import DecentralizedPlugin
from hf_decentral.experiments.trainer_log import MetricsLogCallback
from hf_decentral.plugin import meter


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
