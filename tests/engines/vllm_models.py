"""Tiny random models and adapters of several kinds, without tokenizers.

Their weights are large, so that a wrong cache gives other tokens.
"""

import json

SIZES = {
    "vocab_size": 512,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "bos_token_id": 0,
    "eos_token_id": 1,
    "pad_token_id": 1,
    "initializer_range": 0.2,
}
SLIDING = {"sliding_window": 64, "layer_types": ["sliding_attention", "full_attention"]}
NEMOTRON = {
    "hybrid_override_pattern": "M*",
    "head_dim": 32,
    "mamba_num_heads": 8,
    "mamba_head_dim": 32,
    "ssm_state_size": 16,
    "n_groups": 1,
    "chunk_size": 64,
}
QWEN = {
    "head_dim": 32,
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
LATENT = {
    "num_key_value_heads": 4,
    "first_k_dense_replace": 2,
    "q_lora_rank": 64,
    "kv_lora_rank": 512,
    "qk_rope_head_dim": 64,
    "qk_nope_head_dim": 128,
    "v_head_dim": 128,
    "initializer_range": 0.06,  # MLA runs only in bfloat16, whose rounding large weights blow up
}
PICTURE_TOKEN = 511


def tiny(folder, kind="Llama", *, seed=0, **fields):
    """Writes a model of one of the classes of transformers, and returns its folder."""
    import torch
    import transformers

    torch.manual_seed(seed)
    model = getattr(transformers, f"{kind}ForCausalLM")
    made = model(model.config_class(**SIZES | fields))
    for name, parameter in made.named_parameters():
        if name.endswith(".A_log"):  # else a recurrent state is forgotten within a few tokens
            parameter.data.fill_(-7.0)
    made.save_pretrained(folder)
    return folder


def tensors_of(folder):
    from safetensors.torch import load_file

    return {name: t.clone() for name, t in load_file(folder / "model.safetensors").items()}


def write_tensors(folder, tensors):
    from safetensors.torch import save_file

    save_file(tensors, folder / "model.safetensors")


def lora(folder, seed):
    import torch
    from safetensors.torch import save_file

    torch.manual_seed(seed)
    tensors = {}
    for layer in range(SIZES["num_hidden_layers"]):
        name = f"base_model.model.model.layers.{layer}.self_attn.v_proj"
        tensors[f"{name}.lora_A.weight"] = 0.3 * torch.randn(8, 128)
        tensors[f"{name}.lora_B.weight"] = 0.3 * torch.randn(64, 8)
    folder.mkdir(exist_ok=True)
    save_file(tensors, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["v_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    return folder


def llava(folder, seed=0, **vision_fields):
    """Writes a model that takes pictures of 64 by 64 pixels, with the processor that it needs."""
    import tokenizers
    import torch
    import transformers

    words = {f"w{n}": n for n in range(PICTURE_TOKEN)} | {"<image>": PICTURE_TOKEN}
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "w0")),
        extra_special_tokens={"image_token": "<image>"},
    )
    transformers.LlavaProcessor(
        transformers.CLIPImageProcessorPil(size={"shortest_edge": 64}, crop_size=64),
        tokenizer,
        patch_size=8,
        num_additional_image_tokens=1,
        vision_feature_select_strategy="default",
    ).save_pretrained(folder)
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(
            hidden_size=64,
            intermediate_size=64,
            num_hidden_layers=2,
            num_attention_heads=2,
            image_size=64,
            patch_size=8,
            **vision_fields,
        ),
        text_config=transformers.LlamaConfig(**SIZES, architectures=["LlamaForCausalLM"]),
        image_token_index=PICTURE_TOKEN,
    )
    torch.manual_seed(seed)
    transformers.LlavaForConditionalGeneration(config).save_pretrained(folder)
    # vLLM expects the names that older versions of transformers gave to the vision tower.
    renamed = {n.replace("tower.", "tower.vision_model."): t for n, t in tensors_of(folder).items()}
    write_tensors(folder, renamed)
    return folder
