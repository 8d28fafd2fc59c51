import common
import training


def main():
    common.begin(__file__)
    run = training.Training()
    for epoch in range(run.first_epoch, training.EPOCHS):
        run.begin_epoch(epoch)
        for inputs, labels in run.loader:
            common.record(run.step(inputs, labels))
        run.end_epoch(epoch)
    run.end()


if __name__ == "__main__":
    main()
