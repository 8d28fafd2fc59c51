"""Trainers of public libraries, used as their manuals do. usage: public_trainers.py FOLDER trl|sentences"""

import random
import sys
from pathlib import Path

import transformers
from datasets import Dataset

folder, kind = Path(sys.argv[1]), sys.argv[2]
transformers.set_seed(0)
words = "the a node rank step spare loss trains moves waits and of on".split()
texts = [" ".join(random.choices(words, k=random.randint(4, 9))) for _ in range(56)]
usual = {
    "output_dir": str(folder / "checkpoints"),
    "use_cpu": True,
    "bf16": False,
    "max_steps": 60,
    "per_device_train_batch_size": 2,
    "learning_rate": 1e-3,
    "logging_steps": 1,
    "save_steps": 30,
    "save_only_model": True,
}


class WriteLogs(transformers.TrainerCallback):
    def on_log(self, args, state, control, logs, **kwargs):
        kept = {key: value for key, value in logs.items() if not key.startswith(("train_", "total_"))}
        with (folder / f"losses-{args.process_index}.txt").open("a+") as file:
            print(state.global_step, kept, file=file)


if kind == "trl":
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    config = transformers.GPT2Config(n_positions=32, n_embd=16, n_layer=1, n_head=2)
    trainer = SFTTrainer(
        transformers.GPT2LMHeadModel(config),
        SFTConfig(**usual, max_length=32),
        train_dataset=Dataset.from_dict({"text": texts[:28]}),
        processing_class=transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2"),
        peft_config=LoraConfig(lora_dropout=0.1, task_type="CAUSAL_LM", fan_in_fan_out=True),
        callbacks=[WriteLogs()],
    )
else:
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    name = "sentence-transformers/all-MiniLM-L6-v2"
    model = st.SentenceTransformer(name, config_kwargs={"num_hidden_layers": 1})
    model[0].auto_model.embeddings.requires_grad_(False)
    trainer = st.SentenceTransformerTrainer(
        model,
        st.SentenceTransformerTrainingArguments(**usual, ddp_find_unused_parameters=True),
        Dataset.from_dict({"anchor": texts[:28], "positive": texts[28:]}),
        loss=MultipleNegativesRankingLoss(model),
        callbacks=[WriteLogs()],
    )
trainer.train()
