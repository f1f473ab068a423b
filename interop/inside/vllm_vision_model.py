"""Gives a language model a small LLaVA image encoder with random weights, in vLLM's Python environment.

    vllm_vision_model.py MODEL TARGET
"""

import re
import shutil
import sys
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file, save_file

IMAGE_PIXELS, PATCH_PIXELS = 96, 4  # An image takes 576 tokens, which cover two chunks.
IMAGE_TOKEN = "<filename>"  # one of the model's special tokens
TEMPLATE = ("{% for message in messages %}{% for part in message['content'] %}"
            "{{ '" + IMAGE_TOKEN + "' if part['type'] == 'image' else part['text'] }}{% endfor %}{% endfor %}")


def main(source: Path, target: Path) -> None:
    torch.manual_seed(1)
    language = transformers.AutoModel.from_pretrained(source)
    tokenizer = transformers.AutoTokenizer.from_pretrained(source)
    vision = transformers.CLIPVisionConfig(
        hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2, hidden_act="silu",
        image_size=IMAGE_PIXELS, patch_size=PATCH_PIXELS)
    image_token_id = tokenizer.convert_tokens_to_ids(IMAGE_TOKEN)
    config = transformers.LlavaConfig(
        vision_config=vision, text_config=language.config, image_token_index=image_token_id, vision_feature_layer=-1)
    model = transformers.LlavaForConditionalGeneration(config)
    model.model.language_model.load_state_dict(language.state_dict())
    images = transformers.CLIPImageProcessor(size={"shortest_edge": IMAGE_PIXELS}, crop_size=IMAGE_PIXELS)
    processor = transformers.LlavaProcessor(
        images, tokenizer, patch_size=PATCH_PIXELS, vision_feature_select_strategy="default",
        chat_template=TEMPLATE, image_token=IMAGE_TOKEN, num_additional_image_tokens=1)

    partial = target.with_name(target.name + ".part")
    shutil.rmtree(partial, ignore_errors=True)
    model.save_pretrained(partial)

    # vLLM expects the tensors to have the names that they have in published checkpoints.
    renamed = {}
    for name, tensor in load_file(partial / "model.safetensors").items():
        published_name = re.sub(r"^vision_tower\.(?!vision_model)", "vision_tower.vision_model.", name)
        renamed[published_name] = tensor.clone()
    save_file(renamed, partial / "model.safetensors")
    processor.save_pretrained(partial)
    partial.rename(target)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
