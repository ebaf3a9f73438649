"""The grid that compares ``method=auto`` with the best fixed choice."""

from benchmarks.method_grid import WORKLOADS, Cell, compare, list_cells


def test_the_grid_has_the_published_size():
    assert len(set(list_cells())) == 672


def test_the_first_steps_cost_time_only_on_a_slow_link():
    slow, fast = (compare(Cell(WORKLOADS[0], 2, 1, gigabits, 200)) for gigabits in (0.1, 1000))
    assert slow.automatic.startswith("stream") and slow.ratio > slow.ratio_after_start >= 1
    assert fast.automatic == "plain" and fast.ratio == fast.ratio_after_start
