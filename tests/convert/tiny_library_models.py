"""Save tiny random models into the current folder, and their libraries' results as expected.json.

This runs in the converter's environment.
"""

from __future__ import annotations

import json
import sys
from importlib import import_module
from pathlib import Path

sys.path.append(str(Path(__file__).parent))
library = import_module("library")
transformers, sentence = library.transformers, library.sentence

rows = json.loads(Path("rows.json").read_bytes())
library.build_and_embed("tiny", rows)
prompts = {"passage": "Represent this passage: ", "document": ""}
encoder = sentence.SentenceTransformer("tiny", prompts=prompts)
encoder.save("encoder", create_model_card=False)

config = transformers.AutoConfig.from_pretrained("base", num_labels=1)
transformers.BertForSequenceClassification(config).save_pretrained("base")
reranker = sentence.CrossEncoder("base", prompts=prompts)
reranker.save("reranker", create_model_card=False)

config = transformers.AutoConfig.from_pretrained("tiny")
transformers.BertForSequenceClassification(config).save_pretrained("binary")
encoder.tokenizer.save_pretrained("binary")
pictures = import_module("timm").create_model("test_resnet")
import_module("timm.models._hub").save_for_hf(pictures, "timm", safe_serialization=True)

sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "vocab_size": 200}
config = transformers.Qwen2Config(num_attention_heads=2, num_key_value_heads=2, **sizes)
transformers.Qwen2Model(config).save_pretrained("qwen")
encoder.tokenizer.save_pretrained("qwen")

names, pairs = (None, "passage", "document"), [(row, "an answer") for row in rows]
expected = {
    "encoder": [(name, encoder.encode(rows, prompt_name=name).tolist()) for name in names],
    "reranker": [(name, reranker.predict(pairs, prompt_name=name).tolist()) for name in names],
}
Path("expected.json").write_text(json.dumps(expected))
