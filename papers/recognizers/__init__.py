"""The four papers on speech recognizers, and the LSTM networks on which they are tested."""
