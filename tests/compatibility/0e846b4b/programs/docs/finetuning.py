# %% 1
import transformers

model = transformers.AutoModelForCausalLM.from_pretrained('my_model')
tokenizer = transformers.AutoTokenizer.from_pretrained('my_model')
