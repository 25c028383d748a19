"""Answer prompts greedily on one thread, as people would without p2pfleet.

    python -m tests.bench.generators plain|genai|llama MODEL SETTINGS [--wait] < work.json

This runs in each library's own environment and imports nothing of p2pfleet. ``SETTINGS`` is a JSON
object with the arguments of the function of that name, and the input has the fields of ``Work``.
The output has the answers, and the CPU seconds of loading and of generating. With ``--wait``, the
program prints an empty line once it has loaded the model, and starts when its input is closed.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

Answers = list[list[int]]


class Work(NamedTuple):
    """Prompts as tokens, the limit of each answer, and the model's end tokens."""

    prompts: list[list[int]]
    limits: list[int]
    ends: list[int]

    def longest_first(self) -> list[int]:
        """Return the order that keeps batches full for longest."""
        return sorted(range(len(self.prompts)), key=lambda number: -self.limits[number])

    def ended(self, number: int, answer: list[int]) -> bool:
        return len(answer) >= self.limits[number] or answer[-1] in self.ends

    def prefix(self) -> list[int]:
        """Return the tokens with which all prompts begin."""
        first, last = min(self.prompts), max(self.prompts)
        most = min(map(len, self.prompts)) - 1
        return first[: next((at for at in range(most) if first[at] != last[at]), most)]

    def longest_text(self) -> int:
        return max(map(len, self.prompts)) + max(self.limits)


def plain(model: Path, work: Work, together: int, head_size: int = 64) -> Callable[[], Answers]:
    """Load a builder's export into onnxruntime with its defaults, for continuous batching.

    Past and present share one buffer, the common prefix is computed once, and a waiting prompt
    replaces each finished one.
    """
    runtime = import_module("onnxruntime")
    options = runtime.SessionOptions()
    options.intra_op_num_threads = 1
    session = runtime.InferenceSession(model / "model.onnx", options)
    past = [one for one in session.get_inputs() if one.name.startswith("past")]
    # The last row holds the prefix.
    shape = (len(past), together + 1, past[0].shape[1], work.longest_text(), head_size)
    cache = np.zeros(shape, np.float32)

    def call(row: int, tokens: list[list[int]], lengths: list[int]) -> list[int]:
        binding = session.io_binding()
        mask = np.arange(max(lengths)) < np.array(lengths)[:, None]
        binding.bind_cpu_input("input_ids", np.array(tokens, np.int64))
        binding.bind_cpu_input("attention_mask", mask.astype(np.int64))
        binding.bind_output("logits")
        for one, rows in zip(past, cache[:, row : row + len(tokens)], strict=True):
            buffer = ("cpu", 0, np.float32, rows.shape, rows.ctypes.data)
            binding.bind_input(one.name, *buffer)
            binding.bind_output(one.name.replace("past_key_values", "present"), *buffer)
        session.run_with_iobinding(binding)
        return list(binding.get_outputs()[0].numpy()[:, -1].argmax(-1).tolist())

    def generate() -> Answers:
        waiting, prefix = work.longest_first(), work.prefix()
        answers: Answers = [[] for _ in waiting]
        rows: list[int] = []
        call(together, [prefix], [len(prefix)])
        while waiting or rows:
            if waiting and len(rows) < together:
                number = waiting.pop(0)
                prompt = work.prompts[number]
                cache[:, len(rows), :, : len(prefix)] = cache[:, together, :, : len(prefix)]
                answers[number] = call(len(rows), [prompt[len(prefix) :]], [len(prompt)])
                rows.append(number)
            else:
                lengths = [len(work.prompts[number]) + len(answers[number]) for number in rows]
                tokens = call(0, [answers[number][-1:] for number in rows], lengths)
                for number, token in zip(rows, tokens, strict=True):
                    answers[number].append(token)
            for row in reversed(range(len(rows))):
                if work.ended(rows[row], answers[rows[row]]):
                    rows[row] = rows[-1]
                    rows.pop()
                    cache[:, row] = cache[:, len(rows)]
        return answers

    return generate


def genai(model: Path, work: Work, together: int) -> Callable[[], Answers]:
    """Load onnxruntime-genai for static batches of prompts with similar limits.

    Its Engine batches continuously only with PagedAttention, which has no kernel for the CPU, and
    is otherwise slower. With ``prune_lm_head``, answers to uneven prompts are wrong.
    """
    library = import_module("onnxruntime_genai")
    config = library.Config(str(model))
    decoder = {"session_options": {"intra_op_num_threads": 1}}
    config.overlay(json.dumps({"model": {"decoder": decoder}}))
    loaded = library.Model(config)
    pad = json.loads((model / "genai_config.json").read_text())["model"]["pad_token_id"]

    def generate() -> Answers:
        order = work.longest_first()
        answers: Answers = [[] for _ in order]
        for start in range(0, len(order), together):
            batch = order[start : start + together]
            width = max(len(work.prompts[number]) for number in batch)
            parameters = library.GeneratorParams(loaded)
            parameters.set_search_options(
                do_sample=False, batch_size=len(batch), max_length=width + work.limits[batch[0]]
            )
            generator = library.Generator(loaded, parameters)
            padded = [(work.prompts[number] + [pad] * width)[:width] for number in batch]
            generator.append_tokens(np.array(padded, np.int32))
            rows = dict(enumerate(batch))
            while rows:
                generator.generate_next_token()
                tokens = generator.get_next_tokens().tolist()
                for row, number in rows.items():
                    answers[number].append(tokens[row])
                rows = {row: n for row, n in rows.items() if not work.ended(n, answers[n])}
        return answers

    return generate


def write_gguf(folder: Path, path: Path) -> None:
    """Convert the bfloat16 checkpoint of SmolLM2 or SmolLM3 to float16."""
    gguf = import_module("gguf")
    config = SimpleNamespace(**json.loads((folder / "config.json").read_bytes()))
    partial = path.with_suffix(".partial")
    writer = gguf.GGUFWriter(partial, config.model_type, use_temp_file=True)
    _add_vocabulary(writer, json.loads((folder / "tokenizer.json").read_bytes()))
    writer.add_eos_token_id(config.eos_token_id)
    writer.add_context_length(config.max_position_embeddings)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_freq_base(config.rope_theta)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.num_hidden_layers)
    half_head = config.hidden_size // config.num_attention_heads // 2
    for file in sorted(folder.glob("model*.safetensors")):
        for key, tensor in gguf.utility.SafetensorsLocal(file).tensors.items():
            assert tensor.dtype == "BF16", f"{key} is {tensor.dtype}"
            bits = np.left_shift(tensor.mmap_bytes().view(np.uint16), 16, dtype=np.uint32)
            values = bits.view(np.float32)
            if "q_proj" in key or "k_proj" in key:  # llama.cpp rotates neighbours, not halves
                values = values.reshape(-1, 2, half_head, config.hidden_size).swapaxes(1, 2)
            kind = np.float16 if len(tensor.shape) == 2 else np.float32
            name = names.get_name(key, try_suffixes=(".weight",))
            writer.add_tensor(name, values.reshape(tensor.shape).astype(kind))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    partial.rename(path)


def _add_vocabulary(writer: Any, tokenizer: dict[str, Any]) -> None:
    """Add the tokens' texts, which a grammar needs. llama.cpp never has to split a prompt."""
    kinds, model = import_module("gguf").TokenType, tokenizer["model"]
    added = {one["content"]: one["id"] for one in tokenizer["added_tokens"]}
    numbers = model["vocab"] | added
    tokens = sorted(numbers, key=numbers.get)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("default")
    writer.add_token_list(tokens)
    writer.add_token_types([kinds.CONTROL if one in added else kinds.NORMAL for one in tokens])
    writer.add_token_merges([m if isinstance(m, str) else " ".join(m) for m in model["merges"]])


def quantise_gguf(source: Path, kind: str, path: Path) -> None:
    """Quantise a GGUF file as ``llama-quantize`` does; ``kind`` is such as ``Q4_0``."""
    library = import_module("llama_cpp")
    import_module("llama_cpp._logger").set_verbose(False)
    options, partial = library.llama_model_quantize_default_params(), path.with_suffix(".partial")
    options.ftype = getattr(library, f"LLAMA_FTYPE_MOSTLY_{kind}")
    if library.llama_model_quantize(bytes(source), bytes(partial), options):
        raise RuntimeError("llama_model_quantize failed")
    partial.rename(path)


def _best_allowed(library: Any, grammar: Any, logits: Any) -> int:
    """Return the best token that a grammar allows, and advance the grammar.

    Checking the whole vocabulary is slow. Like llama.cpp's own sampler, this checks the best token
    first. It then also tries a short list.
    """
    for count in (1, 64, len(logits)):
        found = np.zeros(count, np.dtype(library.llama_token_data))
        found["id"] = logits.argmax() if count == 1 else logits.argpartition(-count)[-count:]
        found["logit"] = logits[found["id"]]
        data = found.ctypes.data_as(library.llama_token_data_p)
        library.llama_sampler_apply(grammar, library.llama_token_data_array(data, count, -1, False))
        token, logit, _ = found[found["logit"].argmax()].tolist()
        if logit > -np.inf:
            library.llama_sampler_accept(grammar, token)
            return token
    raise RuntimeError("the grammar allows no token")


def llama(
    model: Path,
    work: Work,
    together: int,
    ubatch: int,
    flash: bool,
    unified: bool,
    grammar: str = "",
) -> Callable[[], Answers]:
    """Load llama.cpp for parallel sequences, whose answers follow the GBNF ``grammar`` if given.

    The common prefix is computed once, and a waiting prompt replaces each finished one.
    """
    library = import_module("llama_cpp")
    import_module("llama_cpp._logger").set_verbose(False)
    library.llama_backend_init()
    loaded = library.llama_model_load_from_file(bytes(model), library.llama_model_default_params())
    options = library.llama_context_default_params()
    options.n_threads = options.n_threads_batch = 1
    options.n_seq_max = together + 1  # the last sequence holds the prefix
    options.n_ctx = options.n_batch = options.n_seq_max * work.longest_text()
    options.n_ubatch, options.flash_attn_type, options.kv_unified = ubatch, int(flash), unified
    context = library.llama_init_from_model(loaded, options)
    memory = library.llama_get_memory(context)
    batch = library.llama_batch_init(options.n_batch, 0, 1)
    vocabulary = library.llama_model_get_vocab(loaded)
    shape = (library.llama_vocab_n_tokens(vocabulary),)
    grammars: dict[int, Any] = {}

    def call(texts: dict[int, list[int]]) -> list[int]:
        """Read what is new in each sequence's text, and return the next tokens."""
        at, last = 0, []
        for sequence, text in texts.items():
            for position in range(
                library.llama_memory_seq_pos_max(memory, sequence) + 1, len(text)
            ):
                batch.token[at], batch.pos[at] = text[position], position
                batch.n_seq_id[at], batch.seq_id[at][0] = 1, sequence
                batch.logits[at] = position == len(text) - 1
                at += 1
            last.append(at - 1)
        batch.n_tokens = at
        if library.llama_decode(context, batch):
            raise RuntimeError("llama_decode failed")
        logits = (library.llama_get_logits_ith(context, at) for at in last)
        rows = (np.ctypeslib.as_array(row, shape) for row in logits)
        return [
            _best_allowed(library, grammars[one], row) if one in grammars else int(row.argmax())
            for one, row in zip(texts, rows, strict=True)
        ]

    def generate() -> Answers:
        waiting = work.longest_first()
        answers: Answers = [[] for _ in waiting]
        rows: dict[int, int] = {}
        call({together: work.prefix()})
        while waiting or rows:
            for sequence in range(together):
                if waiting and sequence not in rows:
                    rows[sequence] = waiting.pop(0)
                    library.llama_memory_seq_cp(memory, together, sequence, -1, -1)
                    if grammar:
                        rules = vocabulary, grammar.encode(), b"root"
                        grammars[sequence] = library.llama_sampler_init_grammar(*rules)
            active = sorted(rows.items())
            tokens = call({sequence: work.prompts[n] + answers[n] for sequence, n in active})
            for (sequence, number), token in zip(active, tokens, strict=True):
                answers[number].append(token)
                if work.ended(number, answers[number]):
                    library.llama_memory_seq_rm(memory, sequence, -1, -1)
                    del rows[sequence]
        return answers

    return generate


def wait_for_start() -> None:
    """With ``--wait``, report that the model is loaded and wait until the input is closed."""
    if "--wait" in sys.argv:
        print(flush=True)
        sys.stdin.read()


def timed(name: str, model: Path, work: Work, settings: dict[str, Any]) -> dict[str, Any]:
    loaders: dict[str, Callable[..., Any]] = {"plain": plain, "genai": genai, "llama": llama}
    began = time.process_time()
    generate = loaders[name](model, work, **settings)
    wait_for_start()
    loaded = time.process_time()
    answers = generate()
    return {"answers": answers, "load_s": loaded - began, "s": time.process_time() - loaded}


if __name__ == "__main__":
    if sys.argv[1] == "gguf":
        write_gguf(Path(sys.argv[2]), Path(sys.argv[3]))
    elif sys.argv[1] == "quantise":
        quantise_gguf(Path(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
    else:
        given = Work(*json.loads(input())), json.loads(sys.argv[3])
        print(json.dumps(timed(sys.argv[1], Path(sys.argv[2]), *given)))
