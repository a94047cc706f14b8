"""The same command runs again after its training has finished, as a replaced pod does."""

import stages_kit as kit

JOBS = 2
EXPLANATION = "takes no step after step 8"

kit.train(f"job{kit.JOB}", kit.create_trainer(), kit.find_last())
