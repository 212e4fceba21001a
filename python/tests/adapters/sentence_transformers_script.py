"""Trains a tiny model with Sentence Transformers: `sentence_transformers_script.py RECIPE SETTINGS_AS_JSON`.

The results are saved to `result.pt`.
"""

import json
import random
import sys
import tempfile
from pathlib import Path

import muster.sentence_transformers
import sentence_transformers as st
import torch
import transformers
from datasets import Dataset
from kills import kill_point
from sentence_transformers.sentence_transformer import evaluation, losses, modules
from sentence_transformers.sparse_encoder import evaluation as sparse_evaluation
from sentence_transformers.sparse_encoder import losses as sparse_losses

SETTINGS = json.loads(sys.argv[2])
WORDS = ["a", "man", "woman", "dog", "runs", "sleeps", "eats", "outside", "inside", "quickly"]
ARGUMENTS = {
    "output_dir": "out",
    "per_device_train_batch_size": 4,
    "per_device_eval_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "num_train_epochs": 2,
    "optim": "sgd",
    "learning_rate": 0.05,
    "max_grad_norm": 0.5,
    "logging_steps": 1,
    "eval_strategy": "epoch",
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
}

transformers.set_seed(0)
transformers.logging.disable_progress_bar()
# With so few sentences, batches without duplicates are often short.
SENTENCES = [" ".join(random.choices(WORDS, k=random.randint(3, 9))) for _ in range(24)]


class Kills(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        kill_point("step", state.global_step, state.is_world_process_zero)

    def on_evaluate(self, args, state, control, **_):
        kill_point("on_evaluate", state.global_step, state.is_world_process_zero)


class ClearGradients(transformers.TrainerCallback):
    """Does for the stock trainer of version 5 what that of version 6 does itself."""

    def on_step_end(self, args, state, control, optimizer, **_):
        optimizer.zero_grad()


def killing_evaluator(model, output_path, epoch, steps):
    kill_point("evaluator", steps)
    return 0.0


def data(size, columns=("anchor", "positive"), labels=None):
    texts = {name: random.choices(SENTENCES, k=size) for name in columns}
    return Dataset.from_dict({**texts, "label": random.choices(labels, k=size)} if labels else texts)


def similarity(evaluator_class=evaluation.EmbeddingSimilarityEvaluator):
    return evaluator_class(SENTENCES[:8], SENTENCES[8:16], [random.random() for _ in range(8)], name="dev")


def load(model_class=st.SentenceTransformer, backbone=transformers.BertModel):
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    dropout = dict.fromkeys(["hidden_dropout_prob", "attention_probs_dropout_prob"], SETTINGS.get("dropout", 0.0))
    config = transformers.BertConfig(vocab_size=15, num_labels=1, initializer_range=0.2, **sizes, **dropout)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "vocab.txt").write_text("\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS]))
        backbone(config).save_pretrained(folder)
        return model_class(folder, local_files_only=True)


def create(model, args, **arguments):
    name = type(model).__name__
    model.model_card_data.generate_widget_examples = False
    trainer_class = getattr(st if SETTINGS.get("stock") else muster.sentence_transformers, f"{name}Trainer")
    args = getattr(st, f"{name}TrainingArguments")(**{**ARGUMENTS, **args, **SETTINGS.get("args", {})})
    callback = ClearGradients() if SETTINGS.get("stock") else Kills()
    return trainer_class(model=model, args=args, callbacks=[callback], **arguments)


def several():
    """Three datasets with prompts: a cached Matryoshka loss, a loss with a guide, and a loss with a classifier."""
    model = load()
    cached = losses.CachedMultipleNegativesRankingLoss(model, mini_batch_size=2)
    return create(
        model,
        {"batch_sampler": "no_duplicates", "prompts": {"anchor": "a dog "}},
        train_dataset={"cached": data(9), "guided": data(7), "classes": data(8, labels=[0, 1, 2])},
        eval_dataset={"cached": data(11), "classes": data(5, labels=[0, 1, 2])},
        loss={
            "cached": losses.MatryoshkaLoss(model, cached, [16, 8]),
            "guided": losses.GISTEmbedLoss(model, load(), temperature=0.1),
            "classes": losses.SoftmaxLoss(model, 16, 3),
        },
        evaluator=[similarity(), killing_evaluator],
    )


def labels():
    """Batches that are grouped by label, from two datasets in turn, and an evaluator without a validation set."""
    model = load()
    return create(
        model,
        {"batch_sampler": "group_by_label", "multi_dataset_batch_sampler": "round_robin"},
        train_dataset={name: data(14, ["text"], labels=[0, 1, 2]) for name in ("first", "second")},
        loss=losses.MatryoshkaLoss(model, losses.BatchAllTripletLoss(model), [16, 8]),
        evaluator=similarity(),
    )


def routed():
    """Separate encoders for queries and documents, and streamed data."""
    model = st.SentenceTransformer(modules=[modules.Router.for_query_document(list(load()), list(load()))])
    return create(
        model,
        {
            "router_mapping": {"anchor": "query", "positive": "document"},
            "max_steps": 4,
            "accelerator_config": {"dispatch_batches": False},
        },
        train_dataset=data(14).to_iterable_dataset(),
        eval_dataset=data(8).to_iterable_dataset(),
        loss=losses.MultipleNegativesRankingLoss(model),
    )


def sparse():
    model = load(st.SparseEncoder, transformers.BertForMaskedLM)
    inner = sparse_losses.SparseMultipleNegativesRankingLoss(model, gather_across_devices=SETTINGS.get("gather", False))
    return create(
        model,
        {"eval_on_start": True},
        train_dataset=data(22),
        eval_dataset=data(6),
        loss=sparse_losses.SpladeLoss(model, inner, document_regularizer_weight=0.1, query_regularizer_weight=0.2),
        evaluator=similarity(sparse_evaluation.SparseEmbeddingSimilarityEvaluator),
    )


def cross():
    model = load(st.CrossEncoder, transformers.BertForSequenceClassification)
    return create(model, {}, train_dataset=data(10, labels=[0.0, 1.0]), eval_dataset=data(6, labels=[0.0, 1.0]))


def multi_vector():
    return create(load(st.MultiVectorEncoder), {}, train_dataset=data(10), eval_dataset=data(6))


def weights():
    parts = torch.nn.ModuleDict(trainer.loss) if isinstance(trainer.loss, dict) else trainer.loss
    return torch.nn.utils.parameters_to_vector(parts.parameters()).detach()


trainer = globals()[sys.argv[1]]()
initial = weights()
trainer.train(SETTINGS.get("resume"))
if trainer.is_world_process_zero():
    card = trainer.model.model_card_data
    result = {
        "update": weights() - initial,
        "history": trainer.state.log_history[:-1],
        "best": trainer.state.best_model_checkpoint,
        "card": [*card.training_logs, *card.eval_results_dict.values()],
        "files": {path.name: path.read_text().splitlines() for path in Path("out/eval").glob("*")},
    }
    torch.save(result, "result.pt")
