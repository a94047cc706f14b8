import torch


class Tagger(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scores = torch.nn.Embedding(32, 1)

    def forward(self, tokens, labels):
        logits = self.scores(tokens).squeeze(-1)
        return {"loss": (logits - labels).square().mean(), "logits": logits}
