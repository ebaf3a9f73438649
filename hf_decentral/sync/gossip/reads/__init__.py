"""Give whoever reads a gossiping model the workers' mean, as if there were one model.

A *read* is a ``state_dict()``, a copy or pickle, or a forward pass in evaluation mode without gradients. The
reader asks for the mean, and a thread of each other process answers, whatever its script is doing. So nobody
needs to know which workers will read. The mean stays *swapped in* until training continues::

    patches.py    notices the reads
    model.py      ``OneModel``, which asks for the mean and swaps it in; read it first
    weights.py    notices the script's writes, and keeps them when a swap ends
    rounds.py     the thread, and the rounds in which all processes answer
    offers.py     copies a process's weights for a round, when no update is half done
    means.py      the messages and the arithmetic of one answer
    activity.py   what the training thread is doing, for the thread that answers
"""
