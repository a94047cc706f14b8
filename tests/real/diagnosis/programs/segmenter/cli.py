from harness import run, uses

from segmenter import utils
from segmenter.trainer import Trainer


def train():
    utils.set_up()
    try:
        trainer = Trainer()
        try:
            trainer.resume()
        except FileNotFoundError:
            trainer.fit()
        else:
            trainer.fit()
    finally:
        utils.clean_up(wait=uses("final-barrier"))


def main():
    run(train)
