#!/bin/sh
# Trains the bundled `english-transducer` on the network of `english`; 90 minutes on one core:
#
#     tools/train_english_transducer.sh runs/english-hybrid/speakers.tsv runs/english-hybrid/words.arpa
#
# Both files are by tools/train_english.sh. The transducer must be trained anew whenever the network
# of `english` changes. What is done stays in runs/, and the same command goes on from there.
set -eu
runs=runs/english-transducer
shipped=speech/pretrained/english-transducer
mkdir -p $runs

gossamer train transducer english --data "$1" --run $runs/float
gossamer train transducer english-quantized --data "$1" --model $runs/float --run $runs/quantized

# The source model of density ratio fusion.
awk -F '\t' 'NR > 1 && $3 == "train" { print $2 }' "$1" > $runs/transcripts.txt
gossamer train language-model --data $runs/transcripts.txt --run $runs/source \
  --model.size 192 --model.embedding-size 32 --model.dropout 0.1 \
  --optimizer.steps 700 --optimizer.learning-rate 8e-3 --validate-every 350

cp $runs/quantized/recognizer.safetensors $shipped/
cp $runs/source/language_model.safetensors $shipped/source.safetensors
# Two decimals of the logarithms.
awk -F '\t' -v OFS='\t' \
  'NF > 1 { $1 = sprintf("%.2f", $1) } NF > 2 { $3 = sprintf("%.2f", $3) } { print }' "$2" |
  gzip -9n > $shipped/words.arpa.gz
