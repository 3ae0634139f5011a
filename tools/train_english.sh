#!/bin/sh
# Trains a recognizer like the bundled `english`; that takes hours on two cores:
#
#     pip install '.[hybrid]' wordfreq
#     tools/train_english.sh speech.tsv accented.tsv novels.txt
#
# speech.tsv    LibriSpeech's train-clean-5 and AN4, accented.tsv speechocean762, as lists of
#               recordings with the columns audio, text, speaker and split (docs/data.md)
# novels.txt    sentences for the language model, one a line
#
# What is done stays in runs/, and the same command goes on from there.
set -eu
runs=runs/english-hybrid
mkdir -p $runs
test -f $runs/speakers.tsv ||
  python tools/merge_lists.py "$1" "$2" speech/prompts/transcripts.tsv --output $runs/speakers.tsv
# The network is never trained on the voice of the prompts, to which the demo adapts it.
test -f $runs/others.tsv || python tools/merge_lists.py "$1" "$2" --output $runs/others.tsv

train() { # configuration, folder, options
  configuration=$1 folder=$runs/$2
  shift 2
  gossamer train hybrid "$configuration" --data $runs/others.tsv --run "$folder" "$@"
}
# An LSTM finds where the states are; the encoder of Whisper learns them from it.
train speakers lstm --optimizer.steps 4500 --realignments 1
train whisper entropy --model $runs/lstm
train whisper mmi --model $runs/entropy --seed 1 --mmi 0.8 \
  --optimizer.steps 150 --optimizer.learning-rate 8e-5
train whisper float --model $runs/mmi --seed 2 --mmi 0.9 --mmi-scale 0.3 \
  --optimizer.steps 420 --optimizer.learning-rate 1e-4

# Read speech resembles the novels; spontaneous speech gets more weight.
words() { # which recordings, file
  awk -F '\t' "NR > 1 && \$3 == \"train\" && \$1 $1 /librispeech/ { print \$2 }" \
    $runs/others.tsv > "$2"
}
words '~' $runs/read.txt
words '!~' $runs/said.txt
# Titles as transcripts have them, in words.
cat "$3" $runs/read.txt |
  perl -pe 's/\bMr\b/mister/gi; s/\bMrs\b/missus/gi; s/\bDr\b/doctor/gi; s/\bSt\b/saint/g' > $runs/novels.txt
python tools/modern_english.py $runs/common.arpa $runs/general.arpa
gossamer train ngram --data $runs/said.txt --output $runs/said.arpa
gossamer train ngram --data prompts --output $runs/prompts.arpa
mix() { # threshold of pruning, file
  gossamer train ngram --data $runs/novels.txt --min-count 2 --prune "$1" --output "$2" \
    --mix $runs/general.arpa $runs/common.arpa $runs/said.arpa $runs/prompts.arpa \
    --mix-weight 0.285 0.02 0.15 0.2
}
mix 2e-7 $runs/words.arpa
mix 3e-8 $runs/large.arpa # for `--graph.rescore`; not bundled
gossamer export $runs/float --quantize int4_weights --arpa $runs/words.arpa --acoustic-scale 0.2 \
  --output speech/pretrained/english --overwrite
