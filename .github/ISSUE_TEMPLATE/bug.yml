name: Something is wrong
description: Messages out of order, lost or stuck; an error, a panic, a wrong number
labels: [bug]
body:
  - type: textarea
    id: seen
    attributes:
      label: What happened?
      description: And what did you expect instead?
    validations:
      required: true
  - type: textarea
    id: again
    attributes:
      label: How can we see it, too?
      description: The smallest program or the steps. A source in memory (`keylane-testkit`) needs no broker.
    validations:
      required: true
  - type: textarea
    id: said
    attributes:
      label: What did Keylane say?
      description: The log (target `keylane`), and `consumer.health()` and `consumer.holding()` if something stalls. They contain keys, unless `hide_keys` is set, and never payloads.
      render: text
  - type: input
    id: versions
    attributes:
      label: Versions
      description: Of Keylane, Rust, the operating system and the broker
    validations:
      required: true
