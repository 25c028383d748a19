"""Label texts with transformers, in the environment of ``exports.tools``.

    python masked_reference.py MODEL < request.json

The request has ``prompts``, and either ``choices``, or the ``regex`` of a schema and ``answers``.
The mask is outlines-core's own guide over the real vocabulary, not p2pfleet's table.
"""

import json
import sys
from collections import defaultdict

import torch
from outlines_core import Guide, Index, Vocabulary
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.convert_slow_tokenizer import bytes_to_unicode

tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
model = AutoModelForCausalLM.from_pretrained(sys.argv[1]).float()
END = tokenizer.eos_token_id
TEXTS = tokenizer.backend_tokenizer.decode_batch([[one] for one in range(len(tokenizer))])
MARKS = set(".,;:!。，！")
LAST = [END] + [
    n for n, x in enumerate(TEXTS) if x.rstrip() in MARKS or (x.isspace() and "\n" in x)
]


def chat(text):
    talk = [{"role": "user", "content": text}]
    text = tokenizer.apply_chat_template(talk, add_generation_prompt=True, tokenize=False)
    return tokenizer(text, add_special_tokens=False).input_ids


def index_of(regex):
    byte_of, tokens = {char: byte for byte, char in bytes_to_unicode().items()}, defaultdict(list)
    for name, token in tokenizer.get_vocab().items():
        if token not in tokenizer.added_tokens_decoder:
            tokens[bytes(map(byte_of.get, name))].append(token)
    return Index(regex, Vocabulary(END, dict(tokens)))


def checked(text, tokens, index):
    """Return the prompt's length, and by how much a token for another text beats each token."""
    guide, gaps = Guide(index), []
    rows = model(torch.tensor([chat(text) + tokens[:-1]]), logits_to_keep=len(tokens)).logits[0]
    for token, row in zip(tokens[:-1], rows, strict=False):
        own, texts = TEXTS[token], {one: TEXTS[one] for one in guide.get_tokens()}
        rivals = [one for one, x in texts.items() if not (x.startswith(own) or own.startswith(x))]
        gaps.append((row[[token, *rivals]].max() - row[token]).item())
        guide.advance(token)
    return {"prompt": len(chat(text)), "gaps": gaps}


def probabilities(text, choices):
    found = torch.zeros(len(choices), dtype=torch.float64)
    for number, choice in enumerate(choices):
        for form in {choice, choice.capitalize(), choice.title()}:
            for path in tokenizer([form, f" {form}"], add_special_tokens=False).input_ids:
                rows = model(torch.tensor([chat(text) + path]), logits_to_keep=len(path) + 1)
                rows = rows.logits[0].double().softmax(1)
                found[number] += rows[range(len(path)), path].prod() * rows[-1, LAST].sum()
    return [*(found / found.sum()).tolist(), found.sum().item()]


with torch.inference_mode():
    request = json.load(sys.stdin)
    if "choices" in request:
        print(json.dumps([probabilities(text, request["choices"]) for text in request["prompts"]]))
    else:
        index = index_of(request["regex"])
        pairs = zip(request["prompts"], request["answers"], strict=True)
        print(json.dumps([checked(*pair, index) for pair in pairs]))
