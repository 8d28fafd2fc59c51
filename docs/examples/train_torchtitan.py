"""usage: train_torchtitan.py ARGS, with the arguments of `python -m torchtitan.train`"""

from torchtitan.train import Trainer, main

from gridagent.train.frameworks import enable  # gridctl

enable()  # gridctl
main(Trainer)
