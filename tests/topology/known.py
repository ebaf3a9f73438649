"""What the tests know about the topologies of the table."""

from hf_decentral.topology.static import can_form_torus, is_power_of_two

# A period of these ends in the exact mean for any number of workers, with one worker per host.
EXACT = ("aer", "base_graph", "complete", "hierarchical")


def serves(name, workers):
    """Return whether a topology exists for this number of workers."""
    if name == "hypercube":
        return is_power_of_two(workers)
    return name != "torus" or can_form_torus(workers)
