"""The task ``generate``: prompts become tokens on the publisher, one unit for each.

``requests`` reads prompts and OpenAI batch files, ``tokenizer`` applies the model's
``chat_template``, and ``prepare`` writes the units and the row index.
"""
