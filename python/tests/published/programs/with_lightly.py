"""SimCLR. With the argument ``gather``, the loss takes its negatives from all processes."""

import sys

import pytorch_lightning
import torch
from common import LIGHTNING, save
from lightly.loss import NTXentLoss
from lightly.models.modules import SimCLRProjectionHead


class SimCLR(pytorch_lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.backbone = torch.nn.Linear(8, 8)
        self.head = SimCLRProjectionHead(8, 8, 4)
        self.criterion = NTXentLoss(gather_distributed="gather" in sys.argv)
        # The library leaves this buffer uninitialized. Unlike DDP, Muster refuses ranks whose initial states differ.
        self.criterion.memory_bank.bank_ptr.zero_()

    def training_step(self, batch, index):
        return self.criterion(*(self.head(self.backbone(view)) for view in batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.06)


pytorch_lightning.seed_everything(0)
images = torch.randn(32, 8)
views = torch.utils.data.TensorDataset(images, images + 0.1 * torch.randn(32, 8))
model = SimCLR()
pytorch_lightning.Trainer(max_epochs=2, **LIGHTNING).fit(model, torch.utils.data.DataLoader(views, 4, shuffle=True))
save(model)
