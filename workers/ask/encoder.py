"""MiniLM on onnxruntime. Texts with a similar meaning get vectors with a high dot product."""

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from tokenizers import Tokenizer, Truncation

MODEL, DIMENSIONS = "Xenova/all-MiniLM-L6-v2", 384


def download() -> list[str]:
    """Return the paths of the tokenizer and the weights. Only the first call needs the network."""
    cached = {name: try_to_load_from_cache(MODEL, name) for name in ("tokenizer.json", "onnx/model.onnx")}
    return [path if isinstance(path, str) else hf_hub_download(MODEL, name) for name, path in cached.items()]


class Encoder:
    def __init__(self) -> None:
        vocabulary, weights = download()
        tokenizer, options = Tokenizer.from_file(vocabulary), onnxruntime.SessionOptions()
        tokenizer.padding, tokenizer.truncation = None, Truncation(max_length=256)
        options.intra_op_num_threads = 1  # add replicas to use more cores
        self.tokenizer, self.session = tokenizer.compile(), onnxruntime.InferenceSession(weights, options)

    def encode(self, text: str) -> np.ndarray:
        ids = np.array([self.tokenizer.encode(text).ids], np.int64)
        inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
        vector = np.asarray(self.session.run(None, inputs)[0])[0].mean(axis=0)
        return np.asarray(vector / np.linalg.norm(vector), np.float32)
