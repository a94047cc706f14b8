"""The protocols served on the shared port: host joins, NCCL rendezvous, torch's store and tunnel headers."""
