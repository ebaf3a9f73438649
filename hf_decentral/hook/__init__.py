"""The start-up hook, which decides whether a script runs through ``hf_decentral.run``.

``startup.py`` loads it before other packages may be importable, so it uses only the standard library::

    restart.py    makes the decision
    command.py    reads the interpreter's command line
    launcher.py   finds the launcher's config file
    settings.py   finds the settings, and passes them through DeepSpeed's launcher
    source.py     looks at the script's source
    marker.py     tells the processes of one worker apart
"""
