"""Generate greedily with another library, in the environment of ``exports.tools``.

    python reference.py transformers MODEL MAX_TOKENS < prompts.json

``transformers`` takes texts and gives each one's prompt tokens, answer tokens, and the two best
tokens with their distance at each step.
"""

import json
import sys


def with_transformers(name, prompts, max_tokens):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(name, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(name).float()
    chats = [[{"role": "user", "content": text}] for text in prompts]
    inputs = tokenizer.apply_chat_template(
        chats, add_generation_prompt=True, padding=True, return_tensors="pt", return_dict=True
    )
    found = model.generate(
        **inputs, max_new_tokens=max_tokens, do_sample=False, output_logits=True,
        return_dict_in_generate=True,
    )  # fmt: skip
    best = [logits.topk(2) for logits in found.logits]
    end, answers = tokenizer.eos_token_id, []
    for row, prompt in enumerate(inputs["input_ids"]):
        tokens = found.sequences[row, len(prompt) :].tolist()
        tokens = tokens[: tokens.index(end) + 1] if end in tokens else tokens
        answers.append({
            "prompt": prompt[inputs["attention_mask"][row] == 1].tolist(),
            "tokens": tokens,
            "text": tokenizer.decode(tokens, skip_special_tokens=True),
            "best": [step.indices[row].tolist() for step in best],
            "gaps": [float(step.values[row, 0] - step.values[row, 1]) for step in best],
        })  # fmt: skip
    return answers


if __name__ == "__main__":
    library, model, max_tokens = sys.argv[1:]
    run = {"transformers": with_transformers}[library]
    print(json.dumps(run(model, json.load(sys.stdin), int(max_tokens))))
