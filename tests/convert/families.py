"""The published config.json of popular language models, with small sizes and their token ids."""

from __future__ import annotations

from tests.generation.tiny_model import END, START

_SMALL = {
    "hidden_size": 96, "intermediate_size": 160, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "vocab_size": END + 1,
}  # fmt: skip
_TOKENS = {"bos_token_id": START, "eos_token_id": END, "torch_dtype": "bfloat16"}
_COMMON = _SMALL | _TOKENS | {
    "attention_bias": False, "attention_dropout": 0.0, "hidden_act": "silu", "use_cache": True,
    "initializer_range": 0.02, "tie_word_embeddings": True,
}  # fmt: skip
_PHI_LONG_FACTORS = [
    *(1.118320672**power for power in range(31)), 32.03, 32.1, 32.13, 32.23, 32.6, 32.61, 32.64,
    32.66, 32.7, 32.71, 32.93, 32.97, 33.28, 33.49, 33.5, 44.16, 47.77,
]  # fmt: skip
_VISION = {
    "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1,
}  # fmt: skip
_QWEN_VISION = {
    "depth": 1, "hidden_size": 32, "intermediate_size": 32, "num_heads": 1, "out_hidden_size": 96,
    "deepstack_visual_indexes": [],
}  # fmt: skip
_QWEN3_5 = _COMMON | {
    "model_type": "qwen3_5_text", "attn_output_gate": True, "full_attention_interval": 4,
    "head_dim": 256, "layer_types": ["linear_attention"] * 3 + ["full_attention"],
    "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128, "linear_num_key_heads": 2,
    "linear_num_value_heads": 4, "linear_value_head_dim": 128, "mamba_ssm_dtype": "float32",
    "max_position_embeddings": 262144, "mlp_only_layers": [], "mtp_num_hidden_layers": 1,
    "mtp_use_dedicated_embeddings": False, "num_hidden_layers": 4, "rms_norm_eps": 1e-06,
    "rope_parameters": {
        "mrope_interleaved": True, "mrope_section": [11, 11, 10], "partial_rotary_factor": 0.25,
        "rope_theta": 10000000, "rope_type": "default",
    },
}  # fmt: skip
_GRANITE = _COMMON | {
    "attention_multiplier": 0.015625, "embedding_multiplier": 12, "hidden_size": 256,
    "logits_scaling": 10, "max_position_embeddings": 131072, "residual_multiplier": 0.22,
    "rms_norm_eps": 1e-05, "rope_scaling": None, "rope_theta": 10000000,
}  # fmt: skip
_GRANITE_4 = _GRANITE | {
    "architectures": ["GraniteMoeHybridForCausalLM"], "model_type": "granitemoehybrid",
    "layer_types": ["attention"] * 2, "mamba_d_conv": 4, "mamba_d_head": 64, "mamba_d_state": 128,
    "mamba_expand": 2, "mamba_n_groups": 1, "mamba_n_heads": 8, "num_experts_per_tok": 0,
    "num_local_experts": 0, "position_embedding_type": "rope", "shared_intermediate_size": 160,
}  # fmt: skip
_GEMMA = _SMALL | {
    "final_logit_softcapping": 30.0, "head_dim": 256, "hidden_activation": "gelu_pytorch_tanh",
    "hidden_size_per_layer_input": 256, "layer_types": ["sliding_attention", "full_attention"] * 3,
    "num_hidden_layers": 6, "num_kv_shared_layers": 2, "rms_norm_eps": 1e-06,
    "sliding_window": 512, "vocab_size_per_layer_input": END + 1,
}  # fmt: skip

FAMILIES = {
    "Qwen3-4B": _COMMON | {
        "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "head_dim": 128,
        "max_position_embeddings": 40960, "max_window_layers": 36, "rms_norm_eps": 1e-06,
        "rope_scaling": None, "rope_theta": 1000000, "sliding_window": None,
        "use_sliding_window": False,
    },
    "Llama-3.2-1B": _COMMON | {
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "head_dim": 64,
        "max_position_embeddings": 131072, "mlp_bias": False, "pretraining_tp": 1,
        "rms_norm_eps": 1e-05, "rope_theta": 500000.0,
        "rope_scaling": {
            "factor": 32.0, "high_freq_factor": 4.0, "low_freq_factor": 1.0,
            "original_max_position_embeddings": 8192, "rope_type": "llama3",
        },
    },
    "Llama-3.1-8B": _COMMON | {
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 256,
        "max_position_embeddings": 131072, "num_attention_heads": 2, "num_key_value_heads": 1,
        "rms_norm_eps": 1e-05, "rope_theta": 500000.0, "tie_word_embeddings": False,
        "rope_scaling": {
            "factor": 8.0, "high_freq_factor": 4.0, "low_freq_factor": 1.0,
            "original_max_position_embeddings": 8192, "rope_type": "llama3",
        },
    },
    "gemma-3-1b": _SMALL | _TOKENS | {
        "architectures": ["Gemma3ForCausalLM"], "model_type": "gemma3_text", "head_dim": 256,
        "attention_bias": False, "attention_dropout": 0.0, "attn_logit_softcapping": None,
        "cache_implementation": "hybrid", "final_logit_softcapping": None,
        "hidden_activation": "gelu_pytorch_tanh", "initializer_range": 0.02,
        "max_position_embeddings": 32768, "num_hidden_layers": 6, "num_key_value_heads": 1,
        "pad_token_id": 0, "query_pre_attn_scalar": 256, "rms_norm_eps": 1e-06,
        "rope_local_base_freq": 10000, "rope_scaling": None, "rope_theta": 1000000,
        "sliding_window": 512, "sliding_window_pattern": 6, "use_cache": True,
    },
    "gemma-3-4b": _TOKENS | {
        "architectures": ["Gemma3ForConditionalGeneration"], "model_type": "gemma3",
        "boi_token_index": 255999, "eoi_token_index": 256000, "image_token_index": 262144,
        "initializer_range": 0.02, "mm_tokens_per_image": 256,
        "text_config": _SMALL | {
            "model_type": "gemma3_text", "num_hidden_layers": 6, "sliding_window": 1024,
            "rope_scaling": {"factor": 8.0, "rope_type": "linear"},
        },
        "vision_config": {
            "model_type": "siglip_vision_model", "hidden_size": 16, "intermediate_size": 16,
            "image_size": 896, "num_attention_heads": 1, "num_hidden_layers": 1, "patch_size": 14,
            "vision_use_head": False,
        },
    },
    "Phi-4-mini": _COMMON | {
        "architectures": ["Phi3ForCausalLM"], "model_type": "phi3", "hidden_size": 256,
        "auto_map": {
            "AutoConfig": "configuration_phi3.Phi3Config",
            "AutoModelForCausalLM": "modeling_phi3.Phi3ForCausalLM",
            "AutoTokenizer": "Xenova/gpt-4o",
        },
        "num_attention_heads": 2, "num_key_value_heads": 1, "embd_pdrop": 0.0, "full_attn_mod": 1,
        "interpolate_factor": 1, "lm_head_bias": False, "max_position_embeddings": 131072,
        "mlp_bias": False, "original_max_position_embeddings": 4096, "pad_token_id": END,
        "partial_rotary_factor": 0.75, "resid_pdrop": 0.0, "rms_norm_eps": 1e-05,
        "rope_scaling": {
            "long_factor": _PHI_LONG_FACTORS, "short_factor": [1.0] * 48, "type": "longrope",
        },
        "rope_theta": 10000.0, "sliding_window": 262144,
    },
    "SmolLM3-3B": _COMMON | {
        "architectures": ["SmolLM3ForCausalLM"], "model_type": "smollm3", "hidden_size": 128,
        "num_hidden_layers": 4, "layer_types": ["full_attention"] * 4, "max_window_layers": 28,
        "max_position_embeddings": 65536, "mlp_bias": False, "no_rope_layer_interval": 4,
        "no_rope_layers": [1, 1, 1, 0], "pad_token_id": 0, "pretraining_tp": 2,
        "rms_norm_eps": 1e-06, "rope_scaling": None, "rope_theta": 5000000.0,
        "sliding_window": None, "use_cache": False, "use_sliding_window": False,
    },
    "granite-4.0-micro": _GRANITE_4,
    "granite-4.1-3b": _GRANITE | {"architectures": ["GraniteForCausalLM"], "model_type": "granite"},
    "Qwen3.5-4B": {
        "architectures": ["Qwen3_5ForConditionalGeneration"], "model_type": "qwen3_5",
        "text_config": _QWEN3_5, "tie_word_embeddings": True, "vision_config": _QWEN_VISION,
    },
    "Qwen3.5-9B-text": _QWEN3_5 | {
        "architectures": ["Qwen3_5ForCausalLM"], "tie_word_embeddings": False,
        "rope_parameters": {"rope_theta": 10000000, "rope_type": "default"},
    },
    "Qwen3-VL-4B": {
        "architectures": ["Qwen3VLForConditionalGeneration"], "model_type": "qwen3_vl",
        "tie_word_embeddings": True, "vision_config": _QWEN_VISION,
        "text_config": _COMMON | {
            "model_type": "qwen3_vl_text", "head_dim": 128, "max_position_embeddings": 262144,
            "rms_norm_eps": 1e-06, "rope_theta": 5000000,
            "rope_scaling": {
                "mrope_interleaved": True, "mrope_section": [24, 20, 20], "rope_type": "default",
            },
        },
    },
    "LFM2-1.2B": _SMALL | _TOKENS | {
        "architectures": ["Lfm2ForCausalLM"], "model_type": "lfm2", "hidden_size": 256,
        "block_auto_adjust_ff_dim": True, "block_dim": 256, "block_ff_dim": 600,
        "block_ffn_dim_multiplier": 1.0, "block_multiple_of": 256, "conv_L_cache": 3,
        "conv_bias": False, "conv_dim": 256, "full_attn_idxs": [2], "norm_eps": 1e-05,
        "max_position_embeddings": 128000, "num_hidden_layers": 4, "rope_theta": 1000000.0,
    },
    "gemma-3n-E2B": _TOKENS | {
        "architectures": ["Gemma3nForConditionalGeneration"], "model_type": "gemma3n",
        "text_config": _GEMMA | {
            "model_type": "gemma3n_text", "activation_sparsity_pattern": [0.95] + [0.0] * 5,
            "altup_active_idx": 0, "altup_coef_clip": 120.0, "altup_correct_scale": True,
            "altup_num_inputs": 4, "intermediate_size": [160] * 6, "laurel_rank": 64,
            "max_position_embeddings": 32768, "rope_local_base_freq": 10000.0,
            "rope_theta": 1000000.0, "vocab_size": END + 3,
        },
        "audio_config": {
            "conf_num_hidden_layers": 1, "hidden_size": 32, "vocab_offset": END + 2,
            "vocab_size": 1,
        },
        "vision_config": {
            "architecture": "test_resnet", "hidden_size": 32, "vocab_offset": END + 1,
            "vocab_size": 1,
        },
    },
    "gemma-4-E2B": _TOKENS | {
        "architectures": ["Gemma4ForConditionalGeneration"], "model_type": "gemma4",
        "tie_word_embeddings": True,
        "text_config": _GEMMA | {
            "model_type": "gemma4_text", "attention_k_eq_v": False, "enable_moe_block": False,
            "eos_token_id": 1, "global_head_dim": 512, "max_position_embeddings": 131072,
            "num_key_value_heads": 1, "use_double_wide_mlp": True,
            "rope_parameters": {
                "full_attention": {
                    "partial_rotary_factor": 0.25, "rope_theta": 1e6, "rope_type": "proportional",
                },
                "sliding_attention": {"rope_theta": 10000.0, "rope_type": "default"},
            },
        },
        "audio_config": {"hidden_size": 32, "num_hidden_layers": 1, "output_proj_dims": 32},
        "vision_config": _VISION | {"num_key_value_heads": 1, "position_embedding_size": 64},
    },
    "Ministral-3-3B": _TOKENS | {
        "architectures": ["Mistral3ForConditionalGeneration"], "model_type": "mistral3",
        "image_token_index": 10, "spatial_merge_size": 2, "vision_feature_layer": -1,
        "text_config": _SMALL | {
            "model_type": "ministral3", "head_dim": 128, "max_position_embeddings": 262144,
            "rms_norm_eps": 1e-05, "sliding_window": None, "tie_word_embeddings": True,
            "rope_parameters": {
                "beta_fast": 32.0, "beta_slow": 1.0, "factor": 16.0, "llama_4_scaling_beta": 0.1,
                "mscale": 1.0, "mscale_all_dim": 1.0, "original_max_position_embeddings": 16384,
                "rope_theta": 1000000.0, "rope_type": "yarn", "type": "yarn",
            },
        },
        "vision_config": _VISION | {"model_type": "pixtral", "head_dim": 32},
    },
    "Olmo-3-7B": _COMMON | {
        "architectures": ["Olmo3ForCausalLM"], "model_type": "olmo3", "hidden_size": 256,
        "layer_types": ["sliding_attention", "full_attention"], "max_position_embeddings": 65536,
        "num_attention_heads": 2, "rms_norm_eps": 1e-06, "rope_theta": 500000,
        "sliding_window": 4096, "tie_word_embeddings": False,
        "rope_scaling": {
            "attention_factor": 1.2079441541679836, "beta_fast": 32, "beta_slow": 1, "factor": 8.0,
            "original_max_position_embeddings": 8192, "rope_type": "yarn",
        },
    },
    "Qwen3-30B-A3B": _COMMON | {
        "architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "head_dim": 128,
        "decoder_sparse_step": 1, "max_position_embeddings": 40960, "mlp_only_layers": [],
        "moe_intermediate_size": 64, "norm_topk_prob": True, "num_experts": 8,
        "num_experts_per_tok": 2, "rms_norm_eps": 1e-06, "rope_theta": 1000000.0,
        "tie_word_embeddings": False,
    },
    "gpt2": _TOKENS | {
        "architectures": ["GPT2LMHeadModel"], "model_type": "gpt2", "n_embd": 96, "n_head": 2,
        "n_layer": 1, "n_positions": 1024, "vocab_size": END + 1,
    },
}  # fmt: skip
_OLDER = _SMALL | _TOKENS | {"hidden_size": 128, "max_position_embeddings": 2048, "pad_token_id": 0}
OLDER_FAMILIES = {
    name: _OLDER | {"architectures": [f"{name}ForCausalLM"], "model_type": kind, **settings}
    for name, kind, settings in (
        ("Qwen2", "qwen2", {}), ("Mistral", "mistral", {"sliding_window": 128}),
        ("Gemma", "gemma", {"head_dim": 32}), ("Phi", "phi", {}), ("Olmo", "olmo", {}),
        ("Gemma2", "gemma2", {"head_dim": 32, "sliding_window": 128, "query_pre_attn_scalar": 32}),
        ("Nemotron", "nemotron", {}), ("Ernie4_5", "ernie4_5", {"head_dim": 32}),
        ("HunYuanDenseV1", "hunyuan_v1_dense", {"head_dim": 32}),
    )
}  # fmt: skip
"""Other architectures that the builder knows, with the defaults of transformers."""
LONG_TOKENS = {
    "gemma-3-1b": 600, "gemma-3-4b": 1100, "gemma-3n-E2B": 900, "gemma-4-E2B": 900,
    "Llama-3.1-8B": 8300, "Ministral-3-3B": 16500, "Olmo-3-7B": 4400, "Phi-4-mini": 4400,
    "LFM2-1.2B": 1300, "Qwen3.5-4B": 1300,
}  # fmt: skip
"""Beyond the length at which the model changes its behaviour; for a hybrid, several chunks."""
TRACED = ("gemma-3n-E2B", "gemma-4-E2B", "Ministral-3-3B", "Olmo-3-7B", "Qwen3-30B-A3B", "gpt2")
"""PyTorch exports these, and the builder all others."""
WITH_EXPERTS = "Qwen3-30B-A3B"
UNUSED_TENSORS = {
    "Qwen3.5-4B": {"mtp.fc.weight": (96, 192), "mtp.layers.0.mlp.up_proj.weight": (160, 96)},
    "gemma-4-E2B": {"model.language_model.layers.4.self_attn.k_proj.weight": (256, 96)},
}
"""Published checkpoints have such tensors, which transformers does not save."""
SIZES = {
    "Qwen3-4B": [
        ("Qwen3", "0.6B", 596, 151936, 1024), ("Qwen3", "4B", 4020, 151936, 2560),
        ("Qwen3", "8B", 8190, 151936, 4096),
    ],
    "Llama-3.2-1B": [("Llama 3.2", "1B", 1240, 128256, 2048)],
    "Llama-3.1-8B": [("Llama 3.1", "8B", 8030, 128256, 4096)],
    "gemma-3-1b": [("Gemma 3", "1B", 1000, 262144, 1152)],
    "gemma-3-4b": [("Gemma 3", "4B", 3880, 262208, 2560)],
    "Phi-4-mini": [("Phi-4", "mini", 3840, 200064, 3072)],
    "SmolLM3-3B": [("SmolLM3", "3B", 3080, 128256, 2048)],
    "granite-4.0-micro": [("Granite 4.0, dense", "micro", 3400, 100352, 2560)],
    "granite-4.1-3b": [("Granite 4.1", "3B", 3400, 100352, 2560)],
    "Qwen3.5-4B": [
        ("Qwen3.5", "0.8B", 750, 248320, 1024), ("Qwen3.5", "4B", 4210, 248320, 2560),
        ("Qwen3.5", "9B", 8950, 248320, 4096),
    ],
    "Qwen3.5-9B-text": [],
    "Qwen3-VL-4B": [("Qwen3-VL", "4B", 4020, 151936, 2560)],
    "LFM2-1.2B": [("LFM2", "350M", 354, 65536, 1024), ("LFM2", "1.2B", 1170, 65536, 2048)],
    "gemma-3n-E2B": [("Gemma 3n", "E2B", 4440, 262400, 2048)],
    "gemma-4-E2B": [("Gemma 4", "E2B", 4630, 262144, 1536), ("Gemma 4", "E4B", 7460, 262144, 2560)],
    "Ministral-3-3B": [
        ("Ministral 3", "3B", 3430, 131072, 3072), ("Ministral 3", "8B", 8490, 131072, 4096),
    ],
    "Olmo-3-7B": [("OLMo 3", "7B", 7300, 100278, 4096)],
    "Qwen3-30B-A3B": [("Qwen3 MoE", "30B-A3B", 30500, 151936, 2048)],
    "gpt2": [],
}  # fmt: skip
"""For the manual: the usual sizes, with millions of weights for text, vocabulary and width."""


def _named(architecture, model_type, **settings):
    return {"architectures": [architecture], "model_type": model_type, **settings}


_STATE = "layers keep a state"
REFUSED = {
    "Qwen4": (_named("Qwen4ForConditionalGeneration", "qwen4", text_config={}), _STATE),
    "Qwen3.5 MoE": (
        _named("Qwen3_5MoeForConditionalGeneration", "qwen3_5_moe", text_config={}), _STATE,
    ),
    "LFM3": (
        _named("Lfm3ForCausalLM", "lfm3",
               layer_types=["conv", "sliding_attention", "full_attention"] * 8),
        _STATE,
    ),
    "Granite 4.0-H": (_GRANITE_4 | {"layer_types": ["mamba", "attention"]}, _STATE),
    "Mamba": (_named("MambaForCausalLM", "mamba"), _STATE),
    "RWKV": (_named("RwkvForCausalLM", "rwkv"), _STATE),
    "gpt-oss": (
        _named("GptOssForCausalLM", "gpt_oss", quantization_config={"quant_method": "mxfp4"}),
        "quantised",
    ),
    "Llama 3.2 Vision": (
        _named("MllamaForConditionalGeneration", "mllama", text_config={}), "cannot be separated",
    ),
    "BLIP": (_named("BlipForConditionalGeneration", "blip", text_config={}), "answers no text"),
}  # fmt: skip
"""A config.json, mostly with the defaults of transformers, and words of its refusal."""
