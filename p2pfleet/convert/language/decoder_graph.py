"""Get a language model's ONNX graph from onnxruntime-genai's builder or from PyTorch's exporter.

``decoder_exporter.py`` imports this module in the converter's environment. Neither way copies the
matrices: each returns a graph without their data, and views of them by name.
"""

from __future__ import annotations

import copy
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import onnx
import onnx_ir
import torch
import transformers

if TYPE_CHECKING:
    from p2pfleet.convert import exporter, quantiser
    from p2pfleet.convert.language import mapped_model
else:
    import exporter
    import quantiser
    from language import mapped_model

BUILT_AS = {
    "qwen2_vl_text": "Qwen2ForCausalLM",
    "qwen2_5_vl_text": "Qwen2ForCausalLM",
    "qwen3_vl_text": "Qwen3ForCausalLM",
    "qwen3_5_text": "Qwen3_5ForConditionalGeneration",
}
"""The types of model that the builder knows under another name."""


def build(library: mapped_model.MappedModel, source: Path) -> tuple[Any, dict[str, Any]]:
    """Return the graph of onnxruntime-genai's builder, and views of its large tensors."""
    from onnxruntime_genai.models import builder

    models, arrays, make_initializer = [], {}, builder.Model.make_initializer

    def initializer(self: Any, tensor: Any, name: str, **options: Any) -> None:
        if isinstance(tensor, torch.Tensor) and tensor.ndim == 2 and tensor.is_floating_point():
            arrays[name], shape = mapped_model.as_array(tensor), onnx_ir.Shape(tensor.shape)
            kind, options = onnx_ir.DataType.FLOAT, {}
            tensor = onnx_ir.ExternalTensor("later", None, None, kind, shape=shape, name=name)
        make_initializer(self, tensor, name, **options)

    make_switch = builder.Model.make_rotary_embedding_multi_cache

    def switch(self: Any, **options: Any) -> Any:
        """Hide ``input_ids``, so that longrope goes by the mask and needs no further input."""
        with patch.dict(self.input_names):
            del self.input_names["input_ids"]
            return make_switch(self, **options)

    def save(self: Any, _folder: str) -> None:
        self.model.graph.sort()
        models.append(onnx_ir.to_proto(self.model))
        inputs = models[0].graph.input
        if any(one.name.startswith("past.") for one in inputs):  # no inference passes a state
            for axis in (axis for one in inputs for axis in one.type.tensor_type.shape.dim):
                if axis.dim_param == "kv_cache_dim":
                    axis.dim_value = self.head_size

    class Gemma3(builder.Gemma3Model):  # type: ignore[misc]
        def make_rotary_embedding_caches_from_scratch(self) -> Any:
            self.embed_attrs["scale"] = self.hidden_size**0.5  # the builder rounds it
            if hasattr(self, "cos_cache_local_name"):  # only the global layers are rescaled
                self.rope_attrs["rescale_factors"] = 1
            return super().make_rotary_embedding_caches_from_scratch()

    class SmolLM3(builder.SmolLM3Model):  # type: ignore[misc]
        def make_attention_qk_rope(self, layer_id: int, **options: Any) -> Any:
            rotates = self.no_rope_layers[layer_id]
            return super().make_attention_qk_rope(layer_id, **options) if rotates else ("", "")

    class Qwen35(builder.Qwen35Model.get_decoder_model_class(None)):  # type: ignore[misc]
        def make_lp_normalization(
            self, name: str, value: str, kind: Any, shape: Any, **_: Any
        ) -> None:
            """Add the epsilon of transformers, which changes queries and keys that are small."""
            size, scale, output = shape[-1], f"{name}/scale", f"{name}/output_0"
            self.make_initializer(torch.full((size,), size**-0.5), scale)
            options = {"name": name, "axis": -1, "epsilon": 1e-6 / size, "stash_type": 1}
            self.make_node("SimplifiedLayerNormalization", [value, scale], [output], **options)
            self.make_value(output, kind, shape=shape)

    make_convolution = builder.Model.make_causal_conv_with_state

    def convolution(self: Any, name: str, **options: Any) -> None:
        """Let the operator alone read and write its state, or prompts cannot share a call.

        For LFM2, the builder would gather the state again to skip padding, which no call has.
        """
        present = options["past_conv_state"].replace("past", "present", 1)
        make_convolution(self, name, **options | {"present_conv_state": present})

    def nothing(*_: object, **__: object) -> None:
        pass

    config, folder = builder_config(library.model.config), tempfile.mkdtemp()
    if not library.is_tied():  # transformers goes by the weights, and the builder by this setting
        config.tie_word_embeddings = False
    details = {"extra_kwargs": {}, "hf_name": str(source), "hf_config": config}
    methods: dict[str, Any] = {"make_initializer": initializer, "save_model": save}
    methods |= dict.fromkeys(("make_genai_config", "save_processing"), nothing)
    methods["make_mlp_proj_fused"] = nothing  # joining two matrices would copy them
    methods["make_rotary_embedding_multi_cache"] = switch
    methods["make_causal_conv_with_state"] = convolution
    methods["make_causal_conv_state_at_last_real_token"] = nothing
    # The builder takes any layer with as many outputs as there are tokens for the output layer.
    methods["has_lm_head"] = lambda _, layer: layer is library.model.get_output_embeddings()
    # The builder's YaRN does not round the ends of its ramp as transformers does.
    methods["make_inv_freq_rescaled_with_ntk"] = lambda *_: library.model.model.rotary_emb.inv_freq
    repaired: dict[str, Any] = {"Gemma3Model": Gemma3, "SmolLM3Model": SmolLM3}
    repaired["Qwen35Model"] = Qwen35  # only the decoder, without the layer for drafts
    with (
        library.with_stored_weights() as model,
        patch.multiple(builder.Model, load_weights=lambda *_: model, **methods),
        patch.multiple(builder, get_hf_details=lambda *_: details, **repaired),
    ):
        arguments = None, str(source), folder, "fp32", "cpu", folder
        given = ["hf_token=false", "hf_remote=false", "windowed_kv_cache=false"]
        builder.create_model(*arguments, **builder.parse_extra_options(*arguments, given))
    return models[0], arrays | lift_tables(models[0].graph)


def lift_tables(graph: Any) -> dict[str, Any]:
    """Make longrope's tables initialisers, which slots share, and return their values."""
    branches = [one.g for node in graph.node if node.op_type == "If" for one in node.attribute]
    arrays: dict[str, Any] = {}
    for node in (node for branch in branches for node in branch.node if node.op_type == "Constant"):
        name, table = f"p2pfleet/table{len(arrays)}", node.attribute[0].t
        arrays[name] = onnx.numpy_helper.to_array(table)
        graph.initializer.add(name=name, dims=table.dims, data_type=table.data_type)
        node.CopyFrom(onnx.helper.make_node("Identity", [name], list(node.output)))
    return arrays


def builder_config(config: Any) -> Any:
    """Return a copy of the library's configuration in the older form that the builder reads."""
    config = copy.deepcopy(config)
    rope = getattr(config, "rope_parameters", None) or {}
    config.architectures = [BUILT_AS.get(config.model_type) or config.architectures[0]]
    if config.architectures[0].endswith("ForCausalLM"):  # a text's three positions are equal
        rope.pop("mrope_section", None)
    elif config.model_type == "qwen3_5_text":
        rope.setdefault("mrope_section", [11, 11, 10])  # the default of transformers
    if "sliding_attention" in rope:
        config.rope_local_base_freq = rope["sliding_attention"]["rope_theta"]
        config.rope_parameters = rope["full_attention"]
    window = getattr(config, "sliding_window", None)
    if window and window < config.max_position_embeddings and not hasattr(config, "layer_types"):
        config.layer_types = ["sliding_attention"] * config.num_hidden_layers
    return config


def refuse_states(model: Any) -> None:
    """Refuse a model whose layers keep more than keys and values, which :func:`trace` loses."""
    caches = transformers.cache_utils
    kinds = set(getattr(model.config, "layer_types", None) or ())
    plain = (None, caches.DynamicLayer, caches.DynamicSlidingWindowLayer, caches.DummyLayer)
    others = sorted(one for one in kinds if caches.DYNAMIC_LAYER_TYPE_MAPPING.get(one) not in plain)
    if others or not model._supports_default_dynamic_cache():
        raise exporter.Refusal(
            "some of its layers keep a state other than keys and "
            "values, which can be exported only for Qwen3.5 and LFM2 without experts"
        )


def trace(library: mapped_model.MappedModel) -> tuple[Any, dict[str, Any]]:
    """Return PyTorch's graph of one step of decoding, and views of its large tensors.

    The matrices are traced as inputs, so that the exporter neither reads nor folds them.
    """
    model, ids = library.model, torch.ones((2, 3), dtype=torch.int64)
    refuse_states(model)
    with library.computing(quantiser.Rounding("float32")):
        example = model(input_ids=ids.repeat(1, 2), use_cache=True).past_key_values
    # A layer that reuses the keys of another has none of its own.
    layers = [at for at, one in enumerate(example.layers) if one.keys is not None]
    names = [f"{number}.{part}" for number in layers for part in ("key", "value")]
    matrices = {name: one for name, one in model.named_parameters() if one.ndim > 1}

    def tensors(cache: Any) -> list[Any]:
        return [one for at in layers for one in (cache.layers[at].keys, cache.layers[at].values)]

    def call(**given: Any) -> list[Any]:
        cache, weights = transformers.DynamicCache(), {name: given.pop(name) for name in matrices}
        for at in layers:
            cache.update(*(given.pop(f"past_key_values.{at}.{p}") for p in ("key", "value")), at)
        given |= {"past_key_values": cache, "use_cache": True}
        found = torch.func.functional_call(model, weights, kwargs=given)
        return [found.logits, *tensors(found.past_key_values)]

    def axes(name: str) -> tuple[int, ...]:
        return () if name in matrices else (0, 2 if "." in name else 1)

    inputs = {"input_ids": ids, "attention_mask": ids.repeat(1, 3), "position_ids": ids * 6}
    inputs |= {f"past_key_values.{n}": one for n, one in zip(names, tensors(example), strict=True)}
    inputs |= {name: mapped_model.placeholder(one) for name, one in matrices.items()}
    outputs, folder = ["logits", *(f"present.{name}" for name in names)], Path(tempfile.mkdtemp())
    exporter.export(model, call, inputs, axes, outputs, folder)
    traced = onnx.load(folder / "model.onnx", load_external_data=False)
    small = quantiser.mapped(traced, lambda name, offset: (folder / name, offset))
    arrays = {name: mapped_model.as_array(library.stored(one)) for name, one in matrices.items()}
    _make_initialisers(traced.graph, arrays)
    return traced, small | arrays


def _make_initialisers(graph: Any, arrays: dict[str, Any]) -> None:
    """Turn the inputs in ``arrays`` into initialisers. Their transposes are added, as views."""
    for node in graph.node:
        if node.op_type == "Transpose" and node.input[0] in arrays:
            order = next((tuple(one.ints) for one in node.attribute), None)
            arrays[node.output[0]] = arrays[node.input[0]].transpose(order)
    for items in (graph.node, graph.input, graph.value_info):
        for at, one in reversed(list(enumerate(items))):
            if (one.output[0] if isinstance(one, onnx.NodeProto) else one.name) in arrays:
                del items[at]
    read = set(quantiser.reads(graph.node))
    for name, array in arrays.items():
        if name in read:
            graph.initializer.add(name=name, dims=array.shape, data_type=onnx.TensorProto.FLOAT)
