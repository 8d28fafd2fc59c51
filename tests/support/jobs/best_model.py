"""A Trainer that is done in a moment: it stops early, and goes back to its best model."""

import torch
import transformers

transformers.set_seed(0)
config = transformers.LlamaConfig(
    vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2
)
config.tie_word_embeddings = True
rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (64, 8))]
args = transformers.TrainingArguments(
    "out",
    use_cpu=True,
    max_steps=100,
    learning_rate=0.01,
    eval_strategy="steps",
    eval_steps=3,
    save_steps=3,
    load_best_model_at_end=True,
    metric_for_best_model="loss",
    greater_is_better=True,
    report_to=[],
    disable_tqdm=True,
)
trainer = transformers.Trainer(
    transformers.LlamaForCausalLM(config),
    args,
    train_dataset=rows,
    eval_dataset=rows[:8],
    callbacks=[transformers.EarlyStoppingCallback(2)],
)
trainer.train()
assert trainer.state.best_global_step < trainer.state.global_step < args.max_steps
trainer.save_model("out/final")
