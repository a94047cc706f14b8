"""An axolotl plugin that trains on several CPU ranks. axolotl itself assumes that each of several ranks has a GPU."""

import torch
from axolotl.integrations.base import BasePlugin

# axolotl calls this even without a GPU, and catches only the error of a torch that was built without CUDA.
torch.cuda.can_device_access_peer = lambda device, peer: False


class CpuPlugin(BasePlugin):
    def load_datasets(self, cfg, preprocess=False):
        # axolotl reads this before it calls pre_model_load. Returning None leaves the datasets to axolotl.
        cfg.device_map = None
