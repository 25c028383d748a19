"""Test the choice of a conversion from a repository's configuration alone."""

from __future__ import annotations

import json

import pytest

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, find_model
from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.convert.staging import stage_settings
from p2pfleet.models import open_repository
from p2pfleet.tasks.embed import Embed
from tests.support.models.checkpoints import MODULES, PICTURES, SOUND, TEXT, config
from tests.support.models.hub import hub  # noqa: F401
from tests.tasks.tiny import write


def own(model_type, *classes, name="XModel"):
    return config(name, model_type, auto_map=dict(enumerate(classes))) | TEXT


def tokenizer(*classes):
    return {"tokenizer_config.json": {"auto_map": {"AutoTokenizer": classes}}}


def checkpoint(folder, files, wanted=()):
    return Checkpoint(open_repository(write(folder, {"model.safetensors": 0, **files})), wanted)


@pytest.mark.parametrize(
    ("files", "wanted", "kind"),
    [
        (config("BertForMaskedLM") | TEXT, (), "text encoder"),
        (config("BartForSequenceClassification", "bart") | TEXT, (), "text classifier"),
        (config("GPT2LMHeadModel", "gpt2", activation_function="gelu") | TEXT, (),
         "language model"),
        (config("Qwen3ForCausalLM", "qwen3") | TEXT | {"modules.json": MODULES}, (),
         "text encoder"),
        (config("Gemma3ForConditionalGeneration", "gemma3", vision_config={}) | TEXT | PICTURES, (),
         "language model"),
        (config("Qwen3_5ForConditionalGeneration", "qwen3_5", text_config={}) | TEXT | PICTURES, (),
         "language model"),
        (config("Gemma3nForConditionalGeneration", "gemma3n", text_config={}) | TEXT | SOUND, (),
         "language model"),
        (config("Gemma3ForCausalLM", "gemma3_text") | TEXT | PICTURES, (), "language model"),
        (config("CLIPModel", "clip", text_config={}) | TEXT | PICTURES, (), "picture encoder"),
        (config("Dinov2Model", "dinov2") | PICTURES, (), "picture encoder"),
        (config("WhisperForConditionalGeneration", "whisper", no_timestamps_token_id=9) | TEXT
         | SOUND, (), "speech recogniser"),
        (config("HubertForSequenceClassification", "hubert") | SOUND, (), "sound classifier"),
        (config("Wav2Vec2ForCTC", "wav2vec2") | TEXT | SOUND, (), "sound encoder"),
        (config("ViTForImageClassification", "vit") | PICTURES, (), "picture classifier"),
        (config("ViTForImageClassification", "vit") | PICTURES, Embed.models, "picture encoder"),
        ({"config.json": {"architecture": "resnet18"}}, (), "picture classifier"),
        ({"config.json": {"architecture": "resnet18", "num_classes": 0}}, (), "picture encoder"),
    ],
)  # fmt: skip
def test_the_kind_follows_the_architecture_and_the_task(tmp_path, files, wanted, kind):
    assert checkpoint(tmp_path, files, wanted).kind == kind


@pytest.mark.parametrize(
    ("files", "words"),
    [
        (config("T5ForConditionalGeneration", "t5") | TEXT, "T5ForConditionalGeneration"),
        (config("T5Model", "t5", is_encoder_decoder=True) | TEXT, "T5Model"),
        (config("Blip2ForConditionalGeneration", "blip-2", text_config={"is_encoder_decoder": True})
         | TEXT | PICTURES, "Blip2ForConditionalGeneration"),
        (config("BertForTokenClassification") | TEXT, "Use it with entities"),
        (config("BlipModel", "blip") | TEXT | PICTURES, "BlipModel"),
        (config("WavLMForXVector", "wavlm") | {"preprocessor_config.json": {"sampling_rate": 1}},
         "WavLMForXVector"),
        (config("NewForCausalLM", "brand_new") | TEXT, "brand_new"),
        (config("GPT2LMHeadModel", "gpt2") | TEXT, "Use it with generate"),
        (config(quantization_config={}) | TEXT, "quantised"),
        (config(), "no tokenizer"),
        (TEXT, "no config.json"),
        (config() | TEXT | {"modules.json": [3]}, "invalid value"),
        # Each of these would make a library import or read what the repository chooses.
        (config(auto_map={"AutoModel": "own.Model"}) | TEXT, "auto_map"),
        (config() | TEXT | {"tokenizer_config.json": {"auto_map": ["own.T"]}}, "auto_map"),
        (own("bert", "jinaai/jina-bert-implementation--modeling_bert.JinaBertModel"), "JinaBert"),
        (own("bert", "bert_layers.BertModel"), "bert_layers"),
        (own("bert", "modeling_roberta.RobertaModel"), "RobertaModel"),
        (own("qwen2", "modeling_qwen.Qwen2Model"), "modeling_qwen"),
        (own("xlm-roberta", "configuration_xlm_roberta.XLMRobertaFlashConfig"), "Flash"),
        (own("home_made", "modeling_home_made.HomeMadeModel"), "home_made"),
        (own("bert", 3), "invalid value"),
        (own("qwen2") | tokenizer("tokenization_qwen.Qwen2Tokenizer"), "tokenizer_config"),
        (config("ViTModel", "vit") | {"preprocessor_config.json": {"auto_map": {"A": "own.P"}}},
         "preprocessor_config"),
        (config(_attn_implementation="org/kernel") | TEXT, "_attn_implementation"),
        (config(sentence_transformers={"activation_fn": "own.F"}) | TEXT, "activation_fn"),
        (config() | TEXT | {"2_Dense/config.json": {"activation_function": "own.F"}}, "2_Dense"),
        (config() | TEXT | {"modules.json": [{"path": "", "type": "own.Module"}]}, "own.Module"),
        (config() | TEXT | {"modules.json": [MODULES[1] | {"path": "../1_x"}]}, "../1_x"),
        ({"config.json": {"architecture": "hf-hub:org/other"}}, "no architecture of timm"),
        ({"config.json": {"architecture": "r", "model_args": {"checkpoint_path": "x"}}}, "_path"),
    ],
)  # fmt: skip
def test_what_is_unsupported_or_unsafe_is_refused_by_name(tmp_path, files, words):
    with pytest.raises(P2pfleetError, match=words):
        checkpoint(tmp_path, files, Embed.models)


PHI_4_MINI = {
    "AutoConfig": "configuration_phi3.Phi3Config",
    "AutoModelForCausalLM": "modeling_phi3.Phi3ForCausalLM",
    "AutoTokenizer": "Xenova/gpt-4o",
}


@pytest.mark.parametrize(
    "files",
    [
        config("Phi3ForCausalLM", "phi3", auto_map=PHI_4_MINI) | TEXT,
        own("phi3", "microsoft/Phi-3.5-mini-instruct--modeling_phi3.Phi3ForSequenceClassification"),
        own("mpt", "configuration_mpt.MPTConfig", "modeling_mpt.MPTForCausalLM"),
        own("deepseek_v2", "modeling_deepseek.DeepseekV2ForCausalLM"),
        own("phi3") | tokenizer("tokenization_llama.LlamaTokenizer", None),
        own("bert") | tokenizer(None, "tokenization_bert_fast.BertTokenizerFast"),
        config("ViTModel", "vit")
        | {
            "preprocessor_config.json": {
                "auto_map": {"A": "image_processing_vit.ViTImageProcessor"}
            }
        },
    ],
)
def test_an_auto_map_that_names_the_librarys_classes_is_accepted(tmp_path, files):
    found = checkpoint(tmp_path, files | {"modeling_phi3.py": 0})
    assert found.has_auto_map
    assert not [file for file in found.settings if file.endswith(".py")]


@pytest.mark.parametrize("of_tokenizer", [None, "its own"])
def test_a_processors_chat_template_is_used_if_the_tokenizer_has_none(tmp_path, of_tokenizer):
    files = config("Mistral3ForConditionalGeneration", "mistral3", text_config={}) | TEXT
    files["chat_template.json"] = {"chat_template": "{{ messages }}"}
    files["tokenizer_config.json"] = {"chat_template": of_tokenizer}
    stage_settings(checkpoint(tmp_path / "model", files), tmp_path)
    staged = [path.read_text() for path in tmp_path.glob("*/chat_template.jinja")]
    assert staged == ([] if of_tokenizer else ["{{ messages }}"] * 2)


def test_only_settings_and_safetensors_reach_the_exporter(tmp_path):
    others = (
        "modeling.py",
        "pytorch_model.bin",
        "2_Dense/pytorch_model.bin",
        "adapter_config.json",
    )
    dense = {"2_Dense/config.json": {}, "2_Dense/model.safetensors": 0}
    found = checkpoint(tmp_path, config() | TEXT | dense | dict.fromkeys(others))
    assert {*found.settings, *found.weights()} == {*config(), *TEXT, *dense, "model.safetensors"}

    (tmp_path / "model.safetensors").rename(tmp_path / "model-1.safetensors")
    index = "model.safetensors.index.json"
    write(tmp_path, {index: {"weight_map": {"a": "model-1.safetensors"}}})
    assert Checkpoint(open_repository(tmp_path)).weights() == [index, "model-1.safetensors"]
    write(tmp_path, {index: {"weight_map": {"a": "pytorch_model.bin"}}})
    with pytest.raises(P2pfleetError, match="not among its weights"):
        Checkpoint(open_repository(tmp_path)).weights()


@pytest.mark.parametrize(
    ("name", "words"),
    [("T5ForConditionalGeneration", "no task supports"), ("T5EncoderModel", "MB")],
)
def test_no_weights_are_downloaded_before_a_refusal(hub, tmp_path, monkeypatch, name, words):  # noqa: F811
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "ours"))
    files = config(name, "t5") | TEXT | {"model.safetensors": 0}
    hub.files = {file: json.dumps(content).encode() for file, content in files.items()}

    with pytest.raises(P2pfleetError, match=words):
        find_model("hf:org/name", Embed(), Converter())

    assert hub.downloaded == {"config.json"}
    assert not (tmp_path / "ours").exists()


@pytest.mark.parametrize(("kind", "size"), [("text encoder", 1.13e9), ("picture encoder", 0.37e9)])
def test_only_the_chosen_tower_counts_as_the_models_size(tmp_path, monkeypatch, kind, size):
    """The sizes are those of siglip2-base-patch16-224."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "ours"))
    files = config("SiglipModel", "siglip", text_config={"vocab_size": 256_000}) | TEXT | PICTURES
    folder, told = write(tmp_path, files | {"model.safetensors": 0}), []
    with pytest.raises(P2pfleetError, match="not installed"):
        find_model(folder, Embed(), Converter(announce=told.append), tower=lambda: kind)
    assert told[0].weights_bytes == pytest.approx(size, rel=0.1)
