"""Regression with pytorch-tabular, whose configuration accepts only the name of a strategy."""

import numpy as np
import pandas as pd
from pytorch_lightning import Callback
from pytorch_tabular import TabularModel
from pytorch_tabular.config import DataConfig, OptimizerConfig, TrainerConfig
from pytorch_tabular.models import CategoryEmbeddingModelConfig
from recorded import OUT, Recorded, by_name


class Recorder(Recorded, Callback):
    pass


def main():
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(448, 3)), columns=list("abc"))
    table["y"] = table.sum(axis=1)
    trainer = {"accelerator": "cpu", "devices": 2, "batch_size": 16, "max_epochs": 4, "progress_bar": "none"}
    model = TabularModel(
        data_config=DataConfig(target=["y"], continuous_cols=list("abc")),
        model_config=CategoryEmbeddingModelConfig(task="regression", layers="16", learning_rate=0.01),
        optimizer_config=OptimizerConfig(),
        trainer_config=TrainerConfig(**trainer, trainer_kwargs={"strategy": by_name()}),
    )
    model.fit(table[:384], table[384:], callbacks=[recorder := Recorder()])
    model.save_model(OUT / f"saved_{recorder.rank}")
    if recorder.rank:
        return recorder.leave(model.model)
    loaded = TabularModel.load_model(OUT / "saved_0")
    return recorder.leave(model.model, loaded.model, loaded.predict(table[384:]).to_numpy())


if __name__ == "__main__":
    main()
