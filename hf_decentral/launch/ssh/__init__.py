"""Log in to the machines of ``--ssh``, and start commands there."""
