"""A seeded simulation of whole jobs: real agents and a real controller, with a model of ranks, network and disk."""
