import numpy as np
from sklearn.datasets import load_digits
from sklearn.svm import SVC

from p2pfleet import Client, export

images, labels = load_digits(return_X_y=True)
images = images.astype(np.float32)
estimator = SVC().fit(images[1000:], labels[1000:])

with Client.local(nodes=4) as client:
    batches = np.array_split(images[:1000], 20)
    futures = client.map(export.sklearn(estimator), batches)
    found = np.concatenate([future.result()["predict"] for future in futures])

same = np.sum(found == estimator.predict(images[:1000]))
print(f"{same} of {len(found)} certified answers are the estimator's")
