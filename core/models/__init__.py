"""Models as transformers and PEFT save them, on the Hugging Face hub or in a folder."""
