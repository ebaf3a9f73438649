"""What a training job needs around its steps: settings, shares of a batch, checkpoints and recovery."""
