from common import save, sentence
from datasets import Dataset
from setfit import SetFitModel, Trainer, TrainingArguments

data = Dataset.from_dict({"text": [sentence(number) for number in range(8)], "label": [0, 1] * 4})
model = SetFitModel.from_pretrained("model")
arguments = TrainingArguments("out", batch_size=4, body_learning_rate=1e-3, report_to="none", save_strategy="no")
Trainer(model=model, args=arguments, train_dataset=data).train()
save(model.model_body)
assert len(model.predict([sentence(9)])) == 1
