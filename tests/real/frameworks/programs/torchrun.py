"""The torchrun command, which the test environments do not install."""

from torch.distributed.run import main

main()
