"""``hf-decentral export``: convert a checkpoint, so that a job without this package can resume from it.

That command loads it, and so does ``sharded``, which reads and writes the libraries' formats through it. It
attaches to nothing in a run::

    export.py          the entry of ``hf-decentral export``; writes the files of DDP or one GPU
    memory.py          checks first that the export fits into memory
    stock_keys.py      removes this package's keys and classes from an export
    lagging_model.py   the mean of the workers' weights, where the model file is older or rounded
    sharded_export.py  gives weights and moments the parameter names that FSDP and ZeRO need
    fsdp_format.py     reads and writes FSDP's state dicts
    fsdp_writer.py     adds FSDP's files to an export
    zero_format.py     reads and writes ZeRO's files
    zero_writer.py     adds ZeRO's files to an export
"""
