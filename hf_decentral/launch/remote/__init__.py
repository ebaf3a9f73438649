"""Keep the records of runs, and ask remote machines for them.

machine.py         ``RemoteMachine``, the only way to a machine's runs and files, and ``MachineGroup``
connection.py      typed calls through ssh
agent/             the code that answers them; records.py has the record of a run
launch_folder.py   what the local machine keeps of a run, to find it again
"""
