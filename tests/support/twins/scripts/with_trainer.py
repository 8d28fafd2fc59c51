import os
from pathlib import Path

import common
import tiny_models
import torch
import transformers
from common import SETTINGS, has
from state import Kept, is_kept
from tiny_models import collate, rows
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint


@torch.compiler.disable
def record(model, _inputs, output):
    if model.training:
        common.record(output["loss"] if "loss" in output else output["logits"].mean())


def make_model():
    model = tiny_models.make()
    if has("frozen_layers"):
        next(model.parameters()).requires_grad_(False)
    model.register_forward_hook(record)
    return model


class Stream(torch.utils.data.IterableDataset):
    """It is read several times."""

    def __iter__(self):
        yield from rows(44, seed=0)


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


class Keeping(TrainerCallback):
    def __init__(self):
        self.kept = Kept()

    def on_pre_optimizer_step(self, args, state, control, model=None, **kwargs):
        self.kept.scale_gradients(model)

    def on_step_end(self, args, state, control, model=None, **kwargs):
        self.kept.end_step(model)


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
    if is_kept():
        callbacks.append(Keeping())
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
    common.end(trainer.model, (trainer.pop_callback(Keeping) or Keeping()).kept)


if __name__ == "__main__":
    main()
