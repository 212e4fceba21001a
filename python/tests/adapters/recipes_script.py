"""Two fine-tuning recipes whose losses are not means over labels: `recipes_script.py nli|ctc stock|muster [MODEL]`.

The models are tiny and random, unless MODEL names a pretrained one. The weights are saved to `weights.pt`.
"""

import random
import sys
import tempfile

import torch
import transformers
from kills import kill_point
from muster.transformers import TrainerMixin

recipe, kind, *pretrained = sys.argv[1:]
transformers.set_seed(0)
ARGUMENTS = {
    "output_dir": "out",
    "per_device_train_batch_size": 8,
    "num_train_epochs": 2,
    "optim": "sgd",
    "learning_rate": 0.01,
    "warmup_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
}


class Kills(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        kill_point("step", state.global_step, state.is_world_process_zero)


def create(base, **arguments):
    trainer_class = base if kind == "stock" else type("Trainer", (TrainerMixin, base), {})
    return trainer_class(callbacks=[Kills()], **arguments)


def nli():
    """Triplets with in-batch and hard negatives, in batches without duplicate sentences."""
    import datasets
    import sentence_transformers as st
    from sentence_transformers.losses import MultipleNegativesRankingLoss

    words = ["a", "man", "woman", "dog", "runs", "sleeps", "eats", "outside", "inside", "quickly"]
    sentences = [" ".join(random.choices(words, k=random.randint(3, 9))) for _ in range(200)]
    triplets = {name: random.choices(sentences, k=32) for name in ("anchor", "positive", "negative")}
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/vocab.txt", "w") as file:
            file.write("\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *words]))
        sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
        transformers.BertModel(transformers.BertConfig(vocab_size=15, **sizes)).save_pretrained(folder)
        model = st.SentenceTransformer(pretrained[0] if pretrained else folder, config_kwargs=no_dropout)
    return create(
        st.SentenceTransformerTrainer,
        model=model,
        args=st.SentenceTransformerTrainingArguments(batch_sampler="no_duplicates", **ARGUMENTS),
        train_dataset=datasets.Dataset.from_dict(triplets),
        loss=MultipleNegativesRankingLoss(model),
    )


def ctc():
    """Padded audio and transcripts of unequal lengths, with a frozen feature encoder."""
    dropouts = [f"{name}_dropout" for name in ("hidden", "activation", "attention", "final", "feat_proj")]
    options = {"ctc_loss_reduction": "mean", "mask_time_prob": 0.0, "layerdrop": 0.0, **dict.fromkeys(dropouts, 0.0)}
    if pretrained:
        model = transformers.Wav2Vec2ForCTC.from_pretrained(pretrained[0], **options)
    else:
        options.update(hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16)
        options.update(conv_dim=(8,), conv_stride=(320,), conv_kernel=(400,), feat_extract_norm="layer")
        model = transformers.Wav2Vec2ForCTC(transformers.Wav2Vec2Config(num_conv_pos_embeddings=4, **options))
    model.freeze_feature_encoder()
    extractor = transformers.Wav2Vec2FeatureExtractor(return_attention_mask=model.config.feat_extract_norm == "layer")

    def collate(rows):
        batch = extractor.pad([{"input_values": row["input_values"]} for row in rows], return_tensors="pt")
        batch["labels"] = torch.nn.utils.rnn.pad_sequence([row["labels"] for row in rows], True, -100)
        return batch

    rows = [
        {"input_values": torch.randn(random.randint(5000, 7000)), "labels": torch.randint(4, 30, (1 + number % 7,))}
        for number in range(24)
    ]
    args = transformers.TrainingArguments(gradient_checkpointing=True, **ARGUMENTS)
    return create(transformers.Trainer, model=model, args=args, train_dataset=rows, data_collator=collate)


def weights():
    return torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach()


trainer = {"nli": nli, "ctc": ctc}[recipe]()
initial = weights()
trainer.train()
if trainer.is_world_process_zero():
    torch.save((initial, weights()), "weights.pt")
