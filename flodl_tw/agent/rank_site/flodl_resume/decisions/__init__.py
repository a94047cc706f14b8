"""The corrections that end a training, add to it, or keep a checkpoint. Each needs the proof of ``proof.prove``."""
