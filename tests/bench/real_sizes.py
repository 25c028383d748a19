"""Convert models of published sizes with random weights under a cap of 12 GB, and run them.

    python -m tests.bench.real_sizes convert NAME FOLDER [PRECISION]
    python -m tests.bench.real_sizes run FOLDER [TOKENS]

``convert`` leaves the converted model in FOLDER. ``run`` has a volunteer with the defaults of 16 GB
compute one prompt or window, which the publisher audits. Each has a cgroup, so both need root.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from huggingface_hub import snapshot_download
from msgspec.structs import asdict

from p2pfleet.config.machine_share import share_of
from p2pfleet.convert import Converter, proof
from p2pfleet.convert.preflight import USUAL_MACHINE_MB
from tests.bench.host import family, limited
from tests.bench.large_model import Watch
from tests.e2e.local import COMMAND
from tests.e2e.small_network import small_network
from tests.generation import networks

CAP_BYTES = 12 * 10**9
SPEECH = Path(proof.__file__).with_name("speech.opus")
_DECODER = {
    "head_dim": 128, "num_attention_heads": 32, "num_key_value_heads": 8, "dtype": "bfloat16",
    "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip
_QWEN3 = _DECODER | {
    "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "num_hidden_layers": 36,
    "max_position_embeddings": 40960, "rope_theta": 1000000, "vocab_size": 151936,
}  # fmt: skip
MODELS = {
    "Qwen3-8B": _QWEN3 | {
        "hidden_size": 4096, "intermediate_size": 12288, "tie_word_embeddings": False,
    },
    "Qwen3-4B": _QWEN3 | {
        "hidden_size": 2560, "intermediate_size": 9728, "tie_word_embeddings": True,
    },
    "Qwen3.5-4B": _DECODER | {
        "architectures": ["Qwen3_5ForCausalLM"], "model_type": "qwen3_5_text", "head_dim": 256,
        "hidden_size": 2560, "intermediate_size": 9216, "num_hidden_layers": 32,
        "num_attention_heads": 16, "num_key_value_heads": 4, "linear_num_key_heads": 16,
        "linear_num_value_heads": 32, "max_position_embeddings": 262144, "vocab_size": 248320,
        "tie_word_embeddings": True,
        "rope_parameters": {
            "mrope_interleaved": True, "mrope_section": [11, 11, 10], "rope_type": "default",
            "partial_rotary_factor": 0.25, "rope_theta": 10000000,
        },
    },
    "Ministral-3-3B": _DECODER | {
        "architectures": ["Ministral3ForCausalLM"], "model_type": "ministral3",
        "hidden_size": 3072, "intermediate_size": 9216, "num_hidden_layers": 26,
        "max_position_embeddings": 262144, "tie_word_embeddings": True, "vocab_size": 131072,
    },
    "whisper-large-v3-turbo": {
        "d_model": 1280, "encoder_layers": 32, "decoder_layers": 4, "num_mel_bins": 128,
        "encoder_attention_heads": 20, "decoder_attention_heads": 20, "encoder_ffn_dim": 5120,
        "decoder_ffn_dim": 5120, "num_hidden_layers": 32, "torch_dtype": "float16",
    },
}  # fmt: skip


def change(path, **values):
    path.write_text(json.dumps(json.loads(path.read_bytes()) | values))


def fill_vocabulary(path, size):
    model = json.loads(path.read_bytes())["model"]
    model["vocab"] |= {f"word{number}": number for number in range(len(model["vocab"]), size)}
    change(path, model=model)


def write_checkpoint(config, folder, python):
    """Write random weights, with the tokenizer of a small published model."""
    is_whisper = "num_mel_bins" in config
    small = "openai/whisper-tiny" if is_whisper else "HuggingFaceTB/SmolLM2-135M-Instruct"
    names = ["tokenizer.json", "tokenizer_config.json", "generation_config.json"]
    names += ["config.json", "preprocessor_config.json"] * is_whisper
    fetched = Path(snapshot_download(small, allow_patterns=names))
    folder.mkdir()
    for name in names:
        shutil.copyfile(fetched / name, folder / name)
    if is_whisper:
        change(folder / "config.json", **config)
        change(folder / "preprocessor_config.json", feature_size=128, mel_filters=None)
    else:
        (folder / "config.json").write_text(json.dumps(config))
        change(folder / "tokenizer_config.json", tokenizer_class="PreTrainedTokenizerFast")
        fill_vocabulary(folder / "tokenizer.json", config["vocab_size"])
    subprocess.run([python, "-m", "tests.bench.random_weights", folder], check=True)


def held_bytes(members):
    """Return the memory of a cgroup that the kernel cannot reclaim."""
    stat = dict(map(str.split, members.with_name("memory.stat").read_text().splitlines()))
    return int(stat.get("anon") or stat["rss"]) + int(stat["shmem"])


def convert(name, folder, precision="int4"):
    python = Converter(lambda _: True).python(name)
    with TemporaryDirectory(prefix="p2pfleet-bench-") as work, limited(CAP_BYTES) as members:
        write_checkpoint(MODELS[name], source := Path(work, name), python)
        Path(work, "p2pfleet").mkdir()
        Path(work, "p2pfleet", python.parents[1].name).symlink_to(python.parents[1])
        command = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', members, *COMMAND, "convert"]
        command += [source, folder, *["--precision", precision] * ("whisper" not in name)]
        began, peak = os.times(), 0
        with subprocess.Popen(command, env=os.environ | {"XDG_CACHE_HOME": work}) as process:
            while process.poll() is None:
                peak = max(peak, held_bytes(members))
                time.sleep(0.2)
        assert not process.returncode, Path(work, "p2pfleet/conversion.log").read_text()[-3000:]
    return {"peak_gb": round(peak / 1e9, 1), "cpu_s": round(sum(os.times()[2:4]) - sum(began[2:4]))}


def run(folder, tokens=40):
    with (
        TemporaryDirectory(prefix="p2pfleet-bench-") as work,
        limited(CAP_BYTES, "publisher") as own,
        limited(CAP_BYTES, "volunteer") as theirs,
        small_network(Path(work, "net")) as net,
    ):
        volunteer = networks.volunteer(net, **asdict(share_of(8, USUAL_MACHINE_MB)))
        for members, node in (own, net.owner), (theirs, volunteer):
            for process in family(node.client.call("status")["pid"]):
                members.write_text(str(process.pid))
        (rows := Path(work, "rows.txt")).write_text(" ".join(["river"] * (int(tokens) - 30)))
        words = ["generate", folder, rows, "--max-tokens", "8", "--anew"]
        if Path(folder, "preprocessor_config.json").exists():
            words = ["transcribe", folder, SPEECH, "--anew"]
        words += ["--output", output := Path(work, "out.jsonl"), "--own-cores", "0", "--json"]
        words += ["--data-dir", net.owner.data_dir, "--network", net.folder / "network.toml"]
        watch, peak = Watch(volunteer), 0
        command = [*COMMAND, *words, "--wait-for-peers"]
        with (
            (report := Path(work, "report")).open("w") as file,
            subprocess.Popen(command, stdout=file) as process,
        ):
            while process.poll() is None:
                time.sleep(2)
                watch.look(0)
                peak = max(peak, held_bytes(own))
        records, row = net.records(), json.loads(output.read_bytes().splitlines()[0])
        found = {
            "limit_mb": json.loads(report.read_bytes())["terms"]["memory_mb"],
            "publisher_peak_mb": peak // 10**6,
            "volunteer": watch.figures(),
            **{key: row.get(key) for key in ("prompt_tokens", "completion_tokens", "error")},
        }
    assert records == {volunteer.peer: (1, 0)}, (records, found)
    return found


if __name__ == "__main__":
    print(json.dumps({"convert": convert, "run": run}[sys.argv[1]](*sys.argv[2:])))
