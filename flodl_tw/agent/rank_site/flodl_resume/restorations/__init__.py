"""The corrections that make Trainer load what a checkpoint has, or keep a save from being lost. They need no proof."""
