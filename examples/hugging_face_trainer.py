"""Fine-tune a language model with Hugging Face's Trainer, using LocalSGD instead of DDP.

    torchrun --standalone --nproc-per-node 2 hugging_face_trainer.py    # one node
    lightning-gossip run --nnodes 2 hugging_face_trainer.py           # two nodes; prints the second node's command

The script needs the `huggingface` extra, and downloads the model on first use.
"""

import argparse
import os
import random

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq, Trainer, TrainingArguments

from lightning_gossip import LocalSGD, ReplicaCallback

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="Hugging Face model ID or local folder")
    parser.add_argument("--lr", type=float, default=1e-4, help="learning rate")
    parser.add_argument("--output-dir", default="logs/hugging_face_trainer", help="for checkpoints and the final model")
    parser.add_argument("--resume", action="store_true", help="continue from the last checkpoint in --output-dir")
    args = parser.parse_args()

    # Replace these sentences with your data. Every rank needs the same dataset in the same order.
    texts = [f"{a} plus {b} equals {a + b}." for a in range(20) for b in range(20)]
    random.Random(0).shuffle(texts)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    dataset = [{"input_ids": tokens, "labels": tokens} for tokens in tokenizer(texts)["input_ids"]]

    training_args = TrainingArguments(
        output_dir=args.output_dir,
        num_train_epochs=1,
        per_device_train_batch_size=8,
        learning_rate=args.lr,
        logging_steps=5,
        use_cpu=torch.cuda.device_count() < int(os.environ.get("LOCAL_WORLD_SIZE", 1)),
        ddp_backend="gloo" if "RANK" in os.environ else None,  # also connects CPU nodes with GPU nodes
    )
    # Average the replicas every 5 steps, and send the updates quantized to 4 bits.
    local_sgd = ReplicaCallback(LocalSGD, period=5, wire_dtype="int4", independent=True)
    trainer = Trainer(
        model=AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32),
        args=training_args,
        train_dataset=dataset[:320],
        eval_dataset=dataset[320:],
        processing_class=tokenizer,
        data_collator=DataCollatorForSeq2Seq(tokenizer),
        callbacks=[local_sgd] if training_args.world_size > 1 else [],
    )
    before = trainer.evaluate()["eval_loss"]
    trainer.train(resume_from_checkpoint=args.resume)
    after = trainer.evaluate()["eval_loss"]  # of the consensus model: the mean of the replicas
    trainer.save_model()
    if trainer.is_world_process_zero():
        print(f"validation loss: {before:.3f} -> {after:.3f}; the model is saved in {args.output_dir}")
