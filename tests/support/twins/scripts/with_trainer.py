import os
from pathlib import Path

import common
import torch
import transformers
from common import SETTINGS, has
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

WORDS = 128
LENGTH = 8


@torch.compiler.disable
def record(model, _inputs, output):
    if model.training:
        common.record(output["loss"] if "loss" in output else output["logits"].mean())


def make_model():
    sizes = {"vocab_size": WORDS, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"max_position_embeddings": LENGTH, "bos_token_id": 1, "eos_token_id": 1, "pad_token_id": 0}
    if SETTINGS["model"] == "gpt2":
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
    elif SETTINGS["model"] == "llama":
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(intermediate_size=32, **sizes))
    else:
        config = transformers.BertConfig(intermediate_size=32, **sizes)
        model = transformers.BertForSequenceClassification(config)
    if has("frozen_layers"):
        model.get_input_embeddings().requires_grad_(False)
    model.register_forward_hook(record)
    return model


def rows(count, seed):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(3, LENGTH + 1, (count,), generator=generator).tolist()
    return [{"input_ids": torch.randint(2, WORDS, (n,), generator=generator).tolist()} for n in lengths]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield from rows(common.SAMPLES, seed=0)


def collate(samples):
    ids = torch.tensor([[*one["input_ids"], *[0] * LENGTH][:LENGTH] for one in samples])
    labels = ids[:, 0] % 2 if SETTINGS["model"] == "bert" else ids.masked_fill(ids == 0, -100)
    return {"input_ids": ids, "attention_mask": (ids != 0).long(), "labels": labels}


def metrics(prediction, compute_result=True):
    logits = prediction.predictions
    return {"mean": float((logits[0] if isinstance(logits, tuple) else logits).mean())}


class Weighted(Trainer):
    batches = 0

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        return (loss * 0.5, outputs) if return_outputs else loss * 0.5

    def training_step(self, *args, **kwargs):
        self.batches += 1
        return super().training_step(*args, **kwargs)

    def log(self, logs, *args, **kwargs):
        super().log({**logs, "batches": self.batches}, *args, **kwargs)


class OwnLoader(Trainer):
    def get_train_dataloader(self):
        size = self.args.per_device_train_batch_size
        loader = torch.utils.data.DataLoader(self.train_dataset, size, collate_fn=collate)
        return self.accelerator.prepare(loader)


class OwnEpoch(Trainer):
    def _run_epoch(self, model, train_dataloader, **_):
        for inputs in train_dataloader:
            self.compute_loss(model.train(), inputs).backward()
            self.optimizer.step()
            model.zero_grad()
            self.state.global_step += 1


class Writing(TrainerCallback):
    """Leaves a trace of every event in the output folder."""

    def _write(self, args, state, text):
        os.makedirs(args.output_dir, exist_ok=True)
        with open(f"{args.output_dir}/events-{common.RANK}.txt", "a") as events:
            print(text, state.global_step, state.epoch, file=events)

    def on_save(self, args, state, control, **kwargs):
        self._write(args, state, "on_save")
        if state.is_world_process_zero:
            folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
            (folder / "extra.txt").write_text(str(state.global_step))

    def on_log(self, args, state, control, logs=None, **kwargs):
        self._write(args, state, f"on_log {logs.get('loss')} {logs.get('grad_norm')} {sorted(logs)}")


def _tracing(event):
    return lambda self, args, state, control, **kwargs: self._write(args, state, event)


for _event in vars(TrainerCallback):
    if _event.startswith("on_") and _event not in vars(Writing):
        setattr(Writing, _event, _tracing(_event))


class Stopping(TrainerCallback):
    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == min(self.step, state.max_steps - 1):
            control.should_save = True
            control.should_training_stop = True


def make_trainer(**changes):
    arguments = TrainingArguments(**SETTINGS["arguments"] | changes)
    parts = {"model_init": make_model} if has("model_init") else {"model": make_model()}
    if has("own_optimizer") and "model" in parts:
        optimizer = torch.optim.SGD(parts["model"].parameters(), lr=0.01, momentum=0.9)
        parts["optimizers"] = optimizer, None
    callbacks = [Writing()] if has("writing_callback") else []
    if has("early_stopping"):
        callbacks.append(transformers.EarlyStoppingCallback(2, 0.01))
    if common.IS_EARLIER or has("stopping_callback"):
        callbacks.append(Stopping(5 if common.IS_EARLIER else 19))
    bases = [Weighted] if has("subclass") else []
    if has("subclass_with_loader"):
        bases.append(OwnLoader)
    if has("subclass_with_epoch"):
        bases.append(OwnEpoch)
    kind = type("Own", tuple(bases), {}) if bases else Trainer
    return kind(
        args=arguments,
        train_dataset=Stream() if has("stream") else rows(common.SAMPLES, seed=0),
        eval_dataset=rows(10, seed=1),
        data_collator=collate,
        compute_metrics=metrics if has("metrics") else None,
        callbacks=callbacks,
        **parts,
    )


def train(trainer, checkpoint=None):
    output = trainer.train(resume_from_checkpoint=checkpoint)
    common.note("trained", [output.global_step, output.training_loss, trainer.state.best_model_checkpoint])
    trainer.accelerator.wait_for_everyone()
    return output


def main():
    common.begin(__file__)
    if SETTINGS["arguments"].get("optim", "").endswith("bit"):
        common.compile_nothing()
    trainer = make_trainer()
    folder = trainer.args.output_dir
    output = train(trainer, has("resumes") and not common.IS_EARLIER)
    if common.IS_EARLIER:
        return
    if has("trains_again"):
        train(trainer)
    if has("resumes_itself"):
        trainer = make_trainer(max_steps=output.global_step + 6)
        train(trainer, get_last_checkpoint(folder))
    if has("second_trainer"):
        trainer = make_trainer(output_dir="second", max_steps=9)
        train(trainer)
    trainer.save_model()
    trainer.save_state()
    trainer.save_metrics("train", output.metrics)
    if has("predicts"):
        trainer.save_metrics("eval", trainer.evaluate())
        common.note("predicted", trainer.predict(rows(6, seed=2)).metrics["test_loss"])
    common.end(trainer.model)


if __name__ == "__main__":
    main()
