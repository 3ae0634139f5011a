"""Why the other public names have no row. A module, but no package, stands for all its names."""

REASONS = {
    "They communicate, so no loop on one device can stand for them. The tests of the transforms "
    "run them under `pmap` and `shard_map`.": """
        consensus_distance core.asynchrony.with_statistics core.gossip.Topology
        core.gossip.all_reduce core.gossip.bias_correction core.gossip.gradient_params
        core.gossip.hierarchical core.gossip.local_sgd core.gossip.mix core.gossip.push_sum
        core.gossip.unroll core.gradient_compression.Compressor core.gradient_compression.Reduced
        core.gradient_compression.clt_k core.gradient_compression.compressed_gossip
        core.gradient_compression.error_feedback core.gradient_compression.global_top_k
        core.gradient_compression.gtop_k core.gradient_compression.local_top_k
        core.gradient_compression.random_k core.gradient_compression.sign_compressor
        core.training.distribute core.training.landscape.diagnose
        core.training.landscape.effective_learning_rate core.training.landscape.sharpness
        delay_by_one diloco dpsgd init_state local_steps low_rank low_rank_adamw muloco power_sgd
        scalecom sparse_adamw sparse_sgd straight_through train_step
    """,
    "Host only: they map or place arrays over devices themselves.": """
        across_nodes average core.learners.learner_sharding core.learners.place core.processes
        count_skipped from_dense make_mesh
        mean_model measure_traffic parallelize per_node physics.spins.spread replicate
        testing.assert_same_as_loop testing.assert_same_first_step testing.assert_same_model
        testing.assert_same_on_devices testing.assert_same_training testing.assert_sends_at_most
        testing.simulate_devices
    """,
    "Host only: they describe a model or a method, and compute nothing on arrays.": """
        GossamerUserWarning Policy core.attribution.Blocks core.gossip.topology
        core.gossip.topology_algebra core.learners_config core.quantization.Quantizer
        core.quantization.ScaledWeight core.quantization.clip_labels core.quantization.gates
        core.quantization.weight_paths low_bits physics.excitons.Basis physics.excitons.Line
        physics.excitons.find physics.spins.Convention physics.spins.Lattice physics.spins.Magnet
        physics.spins.Sampler physics.spins.find speech.AcousticModelConfig
        speech.LanguageModelConfig speech.TransducerConfig
    """,
    "Host only: they inspect a model, or convert it once for deployment.": """
        core.gradient_compression.sparsification.layer_rates core.quantization.audit
        core.quantization.bit_allocation core.quantization.deploy_variables
        core.quantization.upgrade_checkpoint find_matrices pack_model quantized_weights
        round_weights vision.from_torch
    """,
    "Host only: they run loops in Python, with threads, clocks or progress reports.": """
        core.asynchrony.ray_runtime core.asynchrony.replay core.asynchrony.run_delay_by_one
        core.asynchrony.runtime core.asynchrony.schemes core.asynchrony.simulate
        core.asynchrony.stragglers core.training.Checkpointer core.training.fit
        core.training.numbered_batches core.training.run_elastic core.training.runner
        core.training.staged distill join physics.curie_temperature physics.spins.hysteresis
        physics.spins.scan quantize_pretrained core.training.average_checkpoints
    """,
    "Host only: they read or write files, texts or pictures.": """
        core.download core.find_file core.read_text
        core.asynchrony.traces core.gossip.topology_figures core.quantization.StandaloneModel
        core.quantization.load core.quantization.save from_checkpoint language.Explainer
        language.explain language.load language.load_corpus language.predict load_pretrained
        physics.excitons.read_map physics.excitons.read_spectra physics.spins.draw_spins
        physics.spins.write_spins speech.SpeechRecognizer speech.Transcription speech.load
        speech.scoring.paired_difference speech.scoring.score speech.telephone_prompts
        speech.Corpus speech.batches speech.load_trainable speech.open_data speech.save
        speech.Vocabulary speech.word_error_rate vision.classify vision.load vision.open_data
        speech.WordDecoder speech.align_frames vision.batches vision.evaluation_batches
        language.hub.bert.load language.mask_spans language.score_spans
    """,
    "Host only: they compute with NumPy or SciPy, or their shapes depend on the values.": """
        core.attribution.faithfulness core.attribution.nearest core.gossip.mixing_analysis
        core.training.weight_noise.slice_loss physics.excitons.fit_material
        physics.excitons.fit_photocurrent physics.excitons.measured.Setup
        physics.excitons.measured.Spectrum physics.excitons.measured.Stack
        physics.excitons.measured.study_spectra physics.spins.average physics.spins.crystals.Bond
        physics.spins.crystals.Crystal physics.spins.crystals.Shell
        physics.spins.crystals.find_order physics.spins.crystals.join_ends
        physics.spins.crystals.magnon_bands physics.spins.crystals.mean_field
        physics.spins.crystals.read physics.spins.crystals.scan_transition
        physics.spins.crystals.transition_temperature physics.spins.crystals.with_shells
        speech.features.augmentation.speed_perturb speech.features.augmentation.tempo_perturb
    """,
}
