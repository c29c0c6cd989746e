name: GPU report
description: Send the result of "p2pkv doctor --gpu", even if every check passed.
title: "GPU report: "
body:
  - type: markdown
    attributes:
      value: >-
        Our tests have only a mock of the CUDA driver, so each report from a real GPU helps.
        `docs/cli.md` says how to run `p2pkv doctor --gpu`.
  - type: textarea
    id: table
    attributes:
      label: What the command printed
      render: text
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: The report
      description: >-
        Drag `p2pkv-gpu-report.json` here. Read it first: it describes your hardware and packages,
        and its logs may name paths and hosts.
  - type: textarea
    id: circumstances
    attributes:
      label: Circumstances
      description: Did it run in a container or a virtual machine? Was anything else using the GPUs?
