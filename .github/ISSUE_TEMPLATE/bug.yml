name: Bug report
description: A command fails, a result is wrong, or a message is false.
body:
  - type: markdown
    attributes:
      value: >-
        Issues are public. For a vulnerability, follow `SECURITY.md` instead. Never attach a data
        folder, a key, an invitation, a closed network's `network.toml` or the dashboard's link.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: If a task failed, name the model and the format of the input.
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: The command and its output
      description: >-
        Add `--debug` to get a traceback. Errors and logs can quote your file names and your rows.
      render: text
  - type: input
    id: version
    attributes:
      label: Version and system
      description: The output of `p2pfleet --version`, your operating system, and your processor.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of p2pfleet doctor --json
      description: >-
        Run `p2pfleet doctor --json`, with your `--data-dir` if you use one. If it does not run, say so.
        **Read the output first, and replace what you want to keep private.** It shows folder paths,
        which usually contain your user name, and your machine's cores, memory, free disk, software
        versions and sandbox protections. It can also name your projects, peer ids, browser, GPU,
        paired devices and sensors, and the host names or IP addresses of your machine, your proxy,
        your telemetry sources and your projects' servers. A telemetry error may contain your car's VIN.
        If a configuration file has a mistake, the
        output quotes the line or value, including any password that you wrote there.
      render: json
    validations:
      required: true
