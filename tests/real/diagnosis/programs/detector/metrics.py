import torch


@torch.no_grad()
def predict(model, count):
    return model(torch.randn(count, 8))


def count_matches(boxes):
    matches = 0
    for box in boxes:
        for other in boxes:
            matches += bool(torch.dist(box, other) < 0.5)
    return matches
