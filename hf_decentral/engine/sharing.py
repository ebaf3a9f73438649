from hf_decentral.engine.parameters import is_dtensor  # noqa: F401  # moved
