import common
import state
import training

from gridagent.train import Session


def main():
    common.begin(__file__)
    run = training.Training()
    factor = 1.0
    session = Session(model=run.model, optimizer=run.optimizer, loader=run.loader)
    for epoch in session.epochs(training.EPOCHS, start=run.first_epoch):
        run.begin_epoch(epoch)
        for inputs, labels in session.batches(run.loader):
            with session.attempt():
                loss = run.step(inputs, labels, factor)
                factor = state.next_factor(factor)
                session.end_step(loss=loss)
            if session.is_owner:
                common.record(loss)
        run.end_epoch(epoch)
    session.close()
    run.end()


if __name__ == "__main__":
    main()
