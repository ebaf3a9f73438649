name: Bug report
description: A run fails, hangs, or gives a wrong result.
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: command
    attributes:
      label: Command and script
      description: The whole command, and the shortest script that shows the problem.
      render: text
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output of the run
      description: From the startup message to the error, of each machine. Remove tokens and private addresses.
      render: text
  - type: textarea
    id: doctor
    attributes:
      label: Output of `hf-decentral doctor`
      description: Run it on each machine, and add the output of `hf-decentral --version`.
      render: text
    validations:
      required: true
  - type: textarea
    id: network
    attributes:
      label: Machines and network
      description: How many machines and GPUs, and the link's bandwidth and latency if you know them.
