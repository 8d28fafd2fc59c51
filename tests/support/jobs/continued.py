"""Jobs for one rank whose frameworks' own resumes are wrong. The argument names the kind.

From the step in the file `until` on, each step takes long, so that a test can strike there.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

KIND = sys.argv[1]
STEPS = 120


def step_ended(step):
    with open("steps", "a+") as file:
        print(step, os.getpid(), file=file)
    until = Path("until").read_text() if Path("until").exists() else ""
    time.sleep(0.5 if until and step >= int(until) else 0)


def tokens(start):
    ids = (torch.arange(8) * (1 + start % 3) + start) % 30
    return {"input_ids": ids, "labels": ids}


class Stream(IterableDataset):
    def __iter__(self):
        return map(tokens, range(60))


def with_trainer():
    import transformers

    class Steps(transformers.TrainerCallback):
        factor = 1.0

        def on_train_begin(self, args, state, control, model, **_):
            if "anchored" in KIND:
                self.first = {name: one.detach().clone() for name, one in model.named_parameters()}
                model.lm_head.weight.register_hook(lambda gradient: gradient / 2)

        def on_step_end(self, args, state, control, model, **_):
            for name, one in model.named_parameters() if "anchored" in KIND else ():
                one.data.lerp_(self.first[name], 0.1)
            step_ended(state.global_step)
            if "dies early" in KIND:
                self.factor *= 0.99
                model.lm_head.weight.data *= self.factor
            if "dies early" in KIND and state.global_step == 3 and not os.path.exists("died"):
                Path("died").touch()
                os.kill(os.getpid(), signal.SIGKILL)

    class Trainer(transformers.Trainer):
        if "unadapted" in KIND:
            _run_epoch = transformers.Trainer._run_epoch

        def training_step(self, model, inputs, *rest):
            """Stand for a GPU that has no room for four rows, and from step 8 on none for three."""
            if "memory" in KIND and len(inputs["input_ids"]) > (3 if self.state.global_step < 8 else 2):
                raise torch.OutOfMemoryError("CUDA out of memory.")
            return super().training_step(model, inputs, *rest)

    transformers.set_seed(0)
    small = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    text = transformers.LlamaConfig(vocab_size=32, attention_dropout=0.1, **small)
    if "llava" in KIND:
        vision = transformers.CLIPVisionConfig(image_size=8, patch_size=4, **small)
        config = transformers.LlavaConfig(text_config=text, vision_config=vision, image_token_index=31)
        model, data = transformers.LlavaForConditionalGeneration(config), list(map(tokens, range(200)))
    else:
        model, data = transformers.LlamaForCausalLM(text), Stream()
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=4,
        learning_rate=0.01,
        save_steps=2 if "dies early" in KIND else 70,
        save_strategy="steps" if "resumes" in KIND or "dies early" in KIND else "no",
        disable_tqdm=True,
        report_to=[],
        enable_jit_checkpoint="just in time" in KIND,
        auto_find_batch_size="memory" in KIND,
        ignore_data_skip="ignores data" in KIND,
    )
    resumed = "out/checkpoint-70" if "resumes" in KIND and os.path.isdir("out/checkpoint-70") else None
    Trainer(model, arguments, train_dataset=data, callbacks=[Steps()]).train(resumed)
    return model


class Rows(Dataset):
    def __init__(self):
        self.rows = [float(line) for line in Path("rows.txt").read_text().split()]
        if "random data" in KIND:
            self.rows = list(map(float, os.urandom(60)))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        noise = os.urandom(1)[0] if "augmentation" in KIND else 0
        return torch.tensor([self.rows[index] + noise]) / 100


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
            self.factor = 1.0
            self.lr = 0.001

        def training_step(self, batch):
            self.factor *= 0.99
            return self.factor * (self.net(batch) - batch).square().mean()

        def on_train_batch_end(self, *_):
            step_ended(self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), self.lr)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Anchor(lightning.Callback):
        """Pulls towards the first weights, which its hook would not find again in a later process."""

        def on_train_start(self, _trainer, module):
            self.first = [one.detach().clone() for one in module.parameters()]

        def on_before_optimizer_step(self, _trainer, module, _optimizer):
            for one, first in zip(module.parameters(), self.first, strict=True):
                one.grad += one.detach() - first

    lightning.seed_everything(0)
    module = Module()
    averaging = lightning.pytorch.callbacks.StochasticWeightAveraging(0.01, 1, annealing_epochs=4)
    callbacks = [Anchor(), averaging]
    if "tuner" in KIND:
        callbacks = [lightning.pytorch.callbacks.LearningRateFinder(1e-5, 0.1, num_training_steps=15)]
    trainer = lightning.Trainer(
        max_epochs=STEPS // 15, accelerator="cpu", enable_progress_bar=False, callbacks=callbacks
    )
    trainer.fit(module, DataLoader(Rows(), 4, shuffle=True))
    return module


def with_session():
    from gridagent.train import Session

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(Rows(), sampler=[index % 60 for index in range(STEPS)])
    has_own_iterator = "own iterator" in KIND
    session = Session(model=model, optimizer=optimizer, loader=None if has_own_iterator else loader)
    for batch in loader if has_own_iterator else session.batches(loader):
        with session.attempt(end_step=True):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        step_ended(session.step)
    return model


trained = with_session() if "session" in KIND else with_lightning() if "lightning" in KIND else with_trainer()
weights = b"".join(one.numpy().tobytes() for one in trained.state_dict().values())
Path("final.json").write_text(json.dumps(hashlib.sha256(weights).hexdigest()))
