name: Bug report
description: Something fails, hangs, is slow or gives a wrong result.
body:
  - type: markdown
    attributes:
      value: >-
        Issues are public, so leave out key files, tickets and tokens.
        To report a vulnerability, follow `SECURITY.md` instead.
  - type: textarea
    id: fault
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands that reproduce it, and the engine's command line.
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Setup
      description: >-
        Give the output of `p2pkv --version`, the engine and its version, the model and the GPUs.
        Say how many nodes there are, and how you started them.
    validations:
      required: true
  - type: textarea
    id: diagnosis
    attributes:
      label: Diagnosis
      description: Paste the output of `p2pkv doctor` and `p2pkv status`. It names your hosts.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Paste what the nodes and the engine logged around that time.
      render: text
