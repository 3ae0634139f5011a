"""Tests of the claims of the ten papers, which ``gossamer paper`` runs.

`catalog` names the module of each paper. Such a module has

    SHORT, FULL                    two plans: the sizes of the quick and of the full experiment
    measure(plan, data, trials)    runs the test, and returns its results as plain JSON values
    judge(results)                 the claims, each with a verdict by a rule of `claims`
    compare(results)               a few of the paper's figures beside ours, as `claims.Row`s
    describe(results)              sentences on how the test was made
    draw(results), CAPTION         the figure, and the words above it

and where it needs them

    compare_sizes(plan)            the paper's networks, batches and steps beside a plan's, as rows
    SCALES, estimate_seconds(plan) larger plans by their names, and their time on one device
    pilot(data, trials)            tunes strengths and measures scatter, on validation data only
    describe_design(pilot)         sentences on the full plan: its size, its strengths, its power
    tabulate(results)              tables by their captions: rows of strings, the header first
    CHANGED_RULES                  sentences on each rule that was changed after its results were
                                   seen, and on what that did to the verdict

The verdicts depend on the results alone, so stored results can be judged again. A claim has one
text under both plans: by that text the quick experiment finds the full one's verdict in
long_forms/. A row's quantity serves in the same way.
"""
