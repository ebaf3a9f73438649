"""Start a machine's workers, watch them, and have them save if the run cannot continue."""
