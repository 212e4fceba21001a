"""Unchanged Transformers scripts whose losses depend on the number of processes. The argument is JSON for ``main``."""

import json
import sys

import torch
import transformers
from deepspeed_script import allow_fsdp_on_cpus
from kills import kill_point
from torch.distributed.tensor import DTensor
from torch.utils.data import default_collate
from transformers.loss.loss_for_object_detection import HungarianMatcher, ImageLoss

SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
# With 2 or 3 processes and 2 accumulated batches, each epoch ends with an incomplete step.
NUM_OBJECTS = (1, 1, 2, 9, 1, 3, 8, 1, 7, 0, 2, 5, 6, 1, 4, 9, 2, 3)


class Kills(transformers.TrainerCallback):
    def on_substep_end(self, args, state, control, **_):
        kill_point("batch", state.global_step, state.is_world_process_zero)


def boxes():
    rows = [
        (torch.randn(3, 16, 16), {"class_labels": torch.randint(3, (n,)), "boxes": torch.rand(n, 4) * 0.4 + 0.2})
        for n in NUM_OBJECTS
    ]

    def collate(samples):
        images, labels = zip(*samples, strict=True)
        return {"pixel_values": torch.stack(images), "labels": list(labels)}

    return rows, collate


def detection(dropout=0.0):
    """Counts boxes with Accelerate."""
    options = {"image_size": [16, 16], "patch_size": 8, "num_detection_tokens": 10, "hidden_dropout_prob": dropout}
    return transformers.YolosForObjectDetection(transformers.YolosConfig(num_labels=3, **options, **SIZES)), *boxes()


class Detector(torch.nn.Module):
    """A small network for one of Transformers' detection losses."""

    def __init__(self, criterion):
        super().__init__()
        self.layer = torch.nn.Linear(3 * 16 * 16, 10 * 8)
        self.criterion = criterion

    def forward(self, pixel_values, labels):
        outputs = self.layer(pixel_values.flatten(1)).view(-1, 10, 8)
        losses = self.criterion({"logits": outputs[..., :4], "pred_boxes": outputs[..., 4:].sigmoid()}, labels)
        return {"loss": sum(losses.values())}


def only_loss():
    """Counts boxes with Accelerate, and compiles quickly."""
    return Detector(ImageLoss(HungarianMatcher(), 3, 0.1, ["boxes"])), *boxes()


def all_reduce():
    """Counts boxes with ``torch.distributed``."""
    from transformers.loss.loss_lw_detr import LwDetrHungarianMatcher, LwDetrImageLoss

    return Detector(LwDetrImageLoss(LwDetrHungarianMatcher(), 4, 0.25, ["boxes"], group_detr=1)), *boxes()


def unrepeatable():
    """Leaves out boxes in turn, so the same batch has another count each time."""
    model, rows, collate = only_loss()
    limits = iter(range(1 << 20))

    def drop_boxes(_, args):
        outputs, labels = args
        limit = 0 if next(limits) else 9
        return outputs, [{name: value[:limit] for name, value in each.items()} for each in labels]

    model.criterion.register_forward_pre_hook(drop_boxes)
    return model, rows, collate


def negatives():
    """Gathers embeddings with ``torch.distributed``."""
    from transformers.models.flava.modeling_flava import FlavaGlobalContrastiveHead

    class Model(torch.nn.Linear):
        def forward(self, pixel_values, labels):
            embeddings = super().forward(pixel_values.flatten(1))
            logits, _, targets = head(embeddings, embeddings.flip(1), torch.zeros(()))
            return {"loss": torch.nn.functional.cross_entropy(logits, targets)}

    head = FlavaGlobalContrastiveHead(transformers.FlavaConfig())
    return Model(3 * 16 * 16, 4), *boxes()


def segmentation():
    """Counts masks once for each decoder layer, and has BatchNorm."""
    backbone = transformers.ResNetConfig(
        embedding_size=8, hidden_sizes=[8] * 4, depths=[1] * 4, out_features=[f"stage{n}" for n in (1, 2, 3, 4)]
    )
    layers = {"decoder_layers": 2, "decoder_attention_heads": 2, "decoder_ffn_dim": 16}
    offline = {"backbone": None, "backbone_config": backbone, "use_timm_backbone": False}
    decoder = transformers.DetrConfig(d_model=32, num_queries=10, dropout=0.0, **offline, **layers)
    sizes = {"fpn_feature_size": 32, "mask_feature_size": 32, "num_labels": 3, "output_hidden_states": True}
    config = transformers.MaskFormerConfig(
        backbone_config=backbone, decoder_config=decoder, use_auxiliary_loss=True, **sizes
    )
    rows = [
        (torch.randn(3, 64, 64), torch.rand(n + 1, 64, 64).round(), torch.randint(3, (n + 1,))) for n in NUM_OBJECTS
    ]

    def collate(samples):
        images, masks, classes = zip(*samples, strict=True)
        return {"pixel_values": torch.stack(images), "mask_labels": list(masks), "class_labels": list(classes)}

    return transformers.MaskFormerForInstanceSegmentation(config), rows, collate


def speech():
    """Accepts ``num_items_in_batch``, and ignores it."""
    rates = (
        "hidden_dropout",
        "activation_dropout",
        "attention_dropout",
        "final_dropout",
        "layerdrop",
        "mask_time_prob",
    )
    convolutions = {"conv_dim": (8,), "conv_stride": (8,), "conv_kernel": (8,), "num_conv_pos_embedding_groups": 2}
    config = transformers.Wav2Vec2Config(
        vocab_size=6, ctc_loss_reduction="mean", **convolutions, **dict.fromkeys(rates, 0.0), **SIZES
    )
    rows = [{"input_values": torch.randn(160), "labels": torch.randint(1, 6, (4,))} for _ in NUM_OBJECTS]
    return transformers.Wav2Vec2ForCTC(config), rows, default_collate


def classification():
    """Ignores ``num_items_in_batch`` too, and can be sharded."""
    config = transformers.BertConfig(vocab_size=8, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0, **SIZES)
    rows = [{"input_ids": torch.randint(8, (4,)), "labels": torch.randint(2, ())} for _ in NUM_OBJECTS]
    return transformers.BertForSequenceClassification(config), rows, default_collate


def squares(outputs, labels, num_items_in_batch):
    return outputs.logits.square().mean()


def squares_per_label(outputs, labels, num_items_in_batch):
    return outputs.logits.square().sum() / num_items_in_batch


class Doubled(transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        return (2 * loss, outputs) if return_outputs else 2 * loss


class WithoutCount(transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return super().compute_loss(model, inputs, return_outputs)


class TwoTerms(transformers.Trainer):
    """The stock method multiplies the first term by the number of processes, and nothing multiplies the second."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        loss = loss + outputs.logits.abs().sum() / num_items_in_batch
        return (loss, outputs) if return_outputs else loss


def weights(model):
    whole = [each.full_tensor() if isinstance(each, DTensor) else each for each in model.parameters()]
    return torch.nn.utils.parameters_to_vector(whole).detach()


def main(task, trainer=None, function=None, model_options=None, **changes):
    settings = {"max_steps": 4, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "optim": "sgd"}
    settings |= {"learning_rate": 1e-3, "max_grad_norm": 0, "logging_steps": 1, "save_strategy": "no"}
    settings |= {"eval_strategy": "steps", "eval_steps": 4, "per_device_eval_batch_size": 2, "report_to": "none"}
    settings |= {"remove_unused_columns": False, "ddp_find_unused_parameters": True, "prediction_loss_only": True}
    allow_fsdp_on_cpus()
    args = transformers.TrainingArguments("out", use_cpu=True, disable_tqdm=True, **settings | changes)
    transformers.set_seed(0)
    model, rows, collate = globals()[task](**model_options or {})
    start = weights(model)
    # All processes validate on equal batches, because Muster does not combine their counts there.
    data = {"train_dataset": rows, "eval_dataset": rows[2:4] * args.world_size}
    trainer_type = globals().get(trainer, transformers.Trainer)
    trainer = trainer_type(model, args, collate, **data, compute_loss_func=globals().get(function), callbacks=[Kills()])
    trainer.train()
    trainer.evaluate()
    update = weights(model) - start
    if args.should_save:
        history = trainer.state.log_history
        result = {name: [each[name] for each in history if name in each] for name in ("loss", "eval_loss")}
        torch.save({"update": update, "buffers": list(model.buffers()), **result}, "result")


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
