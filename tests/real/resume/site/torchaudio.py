"""LLaMA-Factory imports torchaudio, which has no release for this torch, and uses it only for audio."""
