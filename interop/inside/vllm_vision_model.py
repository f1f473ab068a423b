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
    language, tokenizer = transformers.AutoModel.from_pretrained(source), transformers.AutoTokenizer.from_pretrained(source)
    vision = transformers.CLIPVisionConfig(hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2, hidden_act="silu",
                                           image_size=IMAGE_PIXELS, patch_size=PATCH_PIXELS)
    model = transformers.LlavaForConditionalGeneration(transformers.LlavaConfig(
        vision_config=vision, text_config=language.config, image_token_index=tokenizer.convert_tokens_to_ids(IMAGE_TOKEN), vision_feature_layer=-1))
    model.model.language_model.load_state_dict(language.state_dict())
    images = transformers.CLIPImageProcessor(size={"shortest_edge": IMAGE_PIXELS}, crop_size=IMAGE_PIXELS)
    processor = transformers.LlavaProcessor(images, tokenizer, patch_size=PATCH_PIXELS, vision_feature_select_strategy="default",
                                            chat_template=TEMPLATE, image_token=IMAGE_TOKEN, num_additional_image_tokens=1)
    partial = target.with_name(target.name + ".part")
    shutil.rmtree(partial, ignore_errors=True)
    model.save_pretrained(partial)
    weights = load_file(partial / "model.safetensors")  # vLLM expects the names of published checkpoints.
    save_file({re.sub(r"^vision_tower\.(?!vision_model)", "vision_tower.vision_model.", name): tensor.clone() for name, tensor in weights.items()},
              partial / "model.safetensors")
    processor.save_pretrained(partial)
    partial.rename(target)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
