"""Learn short tours with rl4co, whose baselines define an `eval` that takes a batch."""

from lightning.pytorch import Callback, seed_everything
from recorded import OUT, Recorded, by_name
from rl4co.envs import TSPEnv
from rl4co.models import AttentionModel
from rl4co.utils import RL4COTrainer
from torch import load


class Recorder(Recorded, Callback):
    def on_train_batch_end(self, trainer, module, outputs, *args):
        # the loss of REINFORCE does not fall, but the length of the tours does
        super().on_train_batch_end(trainer, module, {"loss": -outputs["train/reward"]}, *args)


def make_model():
    return AttentionModel(
        TSPEnv(generator_params={"num_loc": 10}),
        baseline="exponential",
        policy_kwargs={"embed_dim": 64, "num_encoder_layers": 1},
        batch_size=32,
        train_data_size=768,
        val_data_size=64,
        test_data_size=64,
        optimizer_kwargs={"lr": 1e-3},
    )


def main():
    seed_everything(0)
    options = {"accelerator": "cpu", "devices": 2, "precision": 32, "max_epochs": 4, "enable_progress_bar": False}
    trainer = RL4COTrainer(strategy=by_name(), callbacks=[recorder := Recorder()], **options)
    trainer.fit(model := make_model())
    trainer.save_checkpoint(OUT / "saved.ckpt")
    loaded = make_model()
    loaded.load_state_dict(load(OUT / "saved.ckpt", weights_only=False)["state_dict"])
    tours = loaded.eval().policy(loaded.env.reset(batch_size=[2]), loaded.env, phase="test")
    recorder.leave(model, loaded, tours["reward"])


if __name__ == "__main__":
    main()
