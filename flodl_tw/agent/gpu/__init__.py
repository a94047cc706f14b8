"""GPU discovery and visibility.

For AMD GPUs, HIP_VISIBLE_DEVICES, or else CUDA_VISIBLE_DEVICES, indexes into the GPUs that ROCR_VISIBLE_DEVICES leaves.
When the agent selects a rank's GPUs, it combines these masks into one.
"""
