"""What ``p2pfleet doctor`` looks at: one function a question, each with one :class:`Finding`."""
